#include "hora/negotiation/response_cache.h"

#include <algorithm>
#include <utility>

namespace hora {

int ResponseCache::Find(std::string_view name) const {
  const auto found = slots_.find(name);
  return found == slots_.end() ? -1 : found->second;
}

bool ResponseCache::ContainsAll(const SlotSet& slots) const {
  const auto& words = slots.words();
  if (words.size() > used_.words().size()) return false;
  for (std::size_t i = 0; i < words.size(); ++i) {
    if ((words[i] & ~used_.words()[i]) != 0) return false;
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

ResponseCache::Insertion ResponseCache::Insert(SharedResponse response) {
  if (capacity_ == 0) return {};
  Insertion insertion{.slot = Find(response->name)};
  if (insertion.slot < 0 && size() == capacity_) insertion = {lru_.front(), shared(lru_.front())};
  if (insertion.slot < 0) {
    insertion.slot = TakeFreeSlot();
  } else {
    slots_.erase(at(insertion.slot).name);  // the key points into the old response
    Touch(insertion.slot);
  }
  slots_.emplace(response->name, insertion.slot);
  entry(insertion.slot).response = std::move(response);
  return insertion;
}

void ResponseCache::Erase(int slot) {
  slots_.erase(at(slot).name);
  lru_.erase(entry(slot).position);
  entry(slot) = {};
  used_.Remove(slot);
  free_.push(slot);
}

int ResponseCache::TakeFreeSlot() {
  if (free_.empty()) {
    free_.push(static_cast<int>(entries_.size()));
    entries_.emplace_back();
  }
  const int slot = free_.top();
  free_.pop();
  used_.Add(slot);
  entry(slot).position = lru_.insert(lru_.end(), slot);
  return slot;
}

}  // namespace hora
