#include "hora/negotiation/response_cache.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

constexpr int kBitsPerWord = 64;

}  // namespace

int ResponseCache::Find(std::string_view name) const {
  const auto found = slots_.find(name);
  return found == slots_.end() ? -1 : found->second;
}

bool ResponseCache::Contains(int slot) const {
  const auto word = static_cast<std::size_t>(slot) / kBitsPerWord;
  return slot >= 0 && word < used_.size() && (used_[word] >> (slot % kBitsPerWord) & 1) != 0;
}

bool ResponseCache::ContainsAll(const SlotSet& slots) const {
  const auto& words = slots.words();
  if (words.size() > used_.size()) return false;
  for (std::size_t i = 0; i < words.size(); ++i) {
    if ((words[i] & ~used_[i]) != 0) return false;
  }
  return true;
}

bool ResponseCache::Matches(int slot, const Request& request, int rank) const {
  const Response& response = at(slot);
  if (response.params != request.params || response.needs != request.needs) return false;
  if (response.first_dims.empty()) return request.first_dims.empty();
  if (request.first_dims.size() != request.params.tensor_count()) return false;
  const auto own = static_cast<std::ptrdiff_t>(rank) *
                   static_cast<std::ptrdiff_t>(request.params.tensor_count());
  return std::equal(request.first_dims.begin(), request.first_dims.end(),
                    response.first_dims.begin() + own);
}

void ResponseCache::Touch(int slot) {
  if (slot == newest_) return;
  Unlink(slot);
  Link(slot);
}

ResponseCache::Insertion ResponseCache::Insert(SharedResponse response) {
  if (capacity_ == 0) return {};
  Insertion insertion{.slot = Find(response->name)};
  if (insertion.slot >= 0) {
    slots_.erase(response->name);  // the key points into the old response
    slots_.emplace(response->name, insertion.slot);
    entry(insertion.slot).response = std::move(response);
    Touch(insertion.slot);
    return insertion;
  }
  insertion.slot = TakeFreeSlot();
  if (insertion.slot < 0) {
    insertion.slot = oldest_;
    slots_.erase(at(insertion.slot).name);
    insertion.evicted = std::move(entry(insertion.slot).response);
    Unlink(insertion.slot);
  }
  Fill(insertion.slot, std::move(response));
  return insertion;
}

void ResponseCache::Erase(int slot) {
  slots_.erase(at(slot).name);
  Unlink(slot);
  entry(slot) = {};
  SetUsed(slot, false);
  free_.push(slot);
}

int ResponseCache::TakeFreeSlot() {
  if (!free_.empty()) {
    const int slot = free_.top();
    free_.pop();
    return slot;
  }
  if (entries_.size() == capacity_) return -1;
  entries_.emplace_back();
  return static_cast<int>(entries_.size()) - 1;
}

void ResponseCache::Fill(int slot, SharedResponse response) {
  entry(slot).response = std::move(response);
  SetUsed(slot, true);
  slots_.emplace(at(slot).name, slot);
  Link(slot);
}

void ResponseCache::SetUsed(int slot, bool used) {
  const auto word = static_cast<std::size_t>(slot) / kBitsPerWord;
  if (word >= used_.size()) used_.resize(word + 1);
  const std::uint64_t mask = std::uint64_t{1} << (slot % kBitsPerWord);
  used_[word] = used ? used_[word] | mask : used_[word] & ~mask;
}

void ResponseCache::Link(int slot) {
  entry(slot).older = newest_;
  entry(slot).newer = -1;
  if (newest_ >= 0) entry(newest_).newer = slot;
  newest_ = slot;
  if (oldest_ < 0) oldest_ = slot;
}

void ResponseCache::Unlink(int slot) {
  const auto [older, newer] = std::pair(entry(slot).older, entry(slot).newer);
  (older >= 0 ? entry(older).newer : oldest_) = newer;
  (newer >= 0 ? entry(newer).older : newest_) = older;
}

}  // namespace hora
