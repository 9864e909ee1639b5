#include "hora/negotiation/readiness_table.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

constexpr int kBits = 64;

std::size_t WordOf(int slot) { return static_cast<std::size_t>(slot / kBits); }
std::uint64_t MaskOf(int slot) { return std::uint64_t{1} << (slot % kBits); }

bool ByRank(const RankRows& a, const RankRows& b) { return a.rank < b.rank; }

void Merge(std::vector<RequestVariant>& into, RequestVariant variant) {
  const auto same = std::ranges::find(into, variant.params, &RequestVariant::params);
  if (same == into.end()) return into.push_back(std::move(variant));
  same->ranks.Add(variant.ranks);
  same->needs.Add(variant.needs);
  auto& rows = same->first_dims;
  const auto middle = static_cast<std::ptrdiff_t>(rows.size());
  rows.insert(rows.end(), variant.first_dims.begin(), variant.first_dims.end());
  std::inplace_merge(rows.begin(), rows.begin() + middle, rows.end(), ByRank);
}

std::size_t WireBytes(const SubtreeRequest& request) {
  std::size_t bytes = 64 + request.name.size();
  for (const RequestVariant& variant : request.variants) {
    bytes += 96 + variant.params.shape.dims().size_bytes() + variant.ranks.words().size() * 8 +
             variant.first_dims.size() * sizeof(RankRows);
    for (const TensorSpec& tensor : variant.params.rest) {
      bytes += 32 + tensor.shape.dims().size_bytes();
    }
  }
  return bytes;
}

RankSet RanksIn(const std::vector<RequestVariant>& variants) {
  RankSet ranks;
  for (const RequestVariant& variant : variants) ranks.Add(variant.ranks);
  return ranks;
}

RankSet Without(RankSet ranks, const RankSet& others) {
  ranks.Remove(others);
  return ranks;
}

RankSet Intersection(const RankSet& a, const RankSet& b) { return Without(a, Without(a, b)); }

// Removes `ranks` from the variants, and erases variants that become empty.
void Remove(std::vector<RequestVariant>& variants, const RankSet& ranks) {
  for (RequestVariant& variant : variants) {
    variant.ranks.Remove(ranks);
    std::erase_if(variant.first_dims,
                  [&](const RankRows& own) { return ranks.Contains(own.rank); });
  }
  std::erase_if(variants, [](const RequestVariant& variant) { return variant.ranks.empty(); });
}

}  // namespace

ReadinessTable::ReadinessTable(std::vector<RankRange> contributors)
    : contributors_(std::move(contributors)),
      subtree_{contributors_.front().first, contributors_.back().end},
      slots_of_(contributors_.size()) {}

Status ReadinessTable::AddSlots(int contributor, const SlotSet& slots) {
  const Words& words = slots.words();
  Grow(words.size());
  for (std::size_t i = 0; i < words.size(); ++i) {
    if (words[i] == 0) continue;
    if (Status status = AddWord(contributor, i, words[i]); !status.ok()) return status;
  }
  return Status::Ok();
}

Status ReadinessTable::AddSlot(int contributor, int slot) {
  Grow(WordOf(slot) + 1);
  return AddWord(contributor, WordOf(slot), MaskOf(slot));
}

Status ReadinessTable::AddWord(int contributor, std::size_t word, std::uint64_t bits) {
  std::uint64_t& own = slots_of_[static_cast<std::size_t>(contributor)][word];
  if ((own & bits) != 0) {
    return Error(StatusCode::kInternal, "cache slot {} is reported ready twice",
                 static_cast<int>(word) * kBits + std::countr_zero(own & bits));
  }
  own |= bits;
  for (std::uint64_t rest = bits; rest != 0; rest &= rest - 1) {
    const std::size_t slot = word * kBits + static_cast<std::size_t>(std::countr_zero(rest));
    if (++count_[slot] < contributors_.size()) continue;
    ready_slots_[word] |= rest & -rest;
    ++ready_slots_count_;
  }
  return Status::Ok();
}

Status ReadinessTable::AddRequest(int contributor, SubtreeRequest request) {
  auto& named = *named_.try_emplace(std::move(request.name)).first;
  auto& [name, collected] = named;
  if (collected.contributors.Contains(contributor)) {
    return Error(StatusCode::kInternal, "{} is reported ready twice", Quoted(name));
  }
  if (collected.stage == Stage::kTaken) {
    return AddLate(named, contributor, std::move(request.variants));
  }
  Collect(named, contributor, std::move(request.variants));
  if (collected.stage == Stage::kCollecting && IsComplete(named)) Ready(named);
  if (name == kJoinName) {
    excused_.Add(contributor);
    ReadyCompleteNames();
  }
  return Status::Ok();
}

void ReadinessTable::Collect(Named::value_type& named, int contributor, Variants variants) {
  Collected& into = named.second;
  into.contributors.Add(contributor);
  ++into.count;
  for (RequestVariant& variant : variants) Merge(into.variants, std::move(variant));
}

bool ReadinessTable::IsComplete(const Named::value_type& named) const {
  const Collected& collected = named.second;
  if (collected.count == contributors_.size()) return true;
  if (excused_.empty()) return false;
  const int excused = Without(excused_, collected.contributors).count();
  return collected.count + static_cast<std::size_t>(excused) == contributors_.size();
}

void ReadinessTable::Ready(Named::value_type& named) {
  named.second.stage = Stage::kReady;
  if (named.first == kJoinName) {
    ready_join_ = &named;
  } else {
    ready_requests_.push_back(&named);
  }
}

void ReadinessTable::ReadyCompleteNames() {
  std::vector<Named::value_type*> complete;
  for (auto& named : named_) {
    const bool waits = named.second.stage == Stage::kCollecting;
    if (waits && IsComplete(named)) complete.push_back(&named);
  }
  std::ranges::sort(complete, {}, &Named::value_type::first);
  for (auto* named : complete) Ready(*named);
}

// Defers an excused contributor's submission to the next round, because the name is already taken.
Status ReadinessTable::AddLate(Named::value_type& named, int contributor, Variants variants) {
  auto& [name, collected] = named;
  const bool is_duplicate = std::ranges::any_of(
      collected.late, [&](const auto& late) { return late.first == contributor; });
  if (is_duplicate || !excused_.Contains(contributor)) {
    return Error(StatusCode::kInternal, "{} is reported ready twice", Quoted(name));
  }
  collected.late.emplace_back(contributor, std::move(variants));
  return Status::Ok();
}

void ReadinessTable::BeginNextRound(Named::iterator found) {
  Collected& collected = found->second;
  if (collected.late.empty()) {
    named_.erase(found);
    return;
  }
  auto late = std::move(collected.late);
  collected = {};
  for (auto& [contributor, variants] : late) Collect(*found, contributor, std::move(variants));
  if (IsComplete(*found)) Ready(*found);
}

SlotSet ReadinessTable::open_slots() const {
  Words words(ready_slots_.size());
  for (const Words& own : slots_of_) {
    for (std::size_t i = 0; i < words.size(); ++i) words[i] |= own[i] & ~taken_slots_[i];
  }
  return SlotSet::FromWords(std::move(words));
}

void ReadinessTable::EndJoin() {
  joined_ = {};
  excused_ = {};
  ready_requests_.clear();
  for (auto& named : named_) WithdrawPartial(named);
  std::erase_if(named_, [](const auto& named) { return named.second.count == 0; });
  ReadyCompleteNames();
}

// Withdraws the contributions that cover only part of a subtree. The parent discards the same ones;
// see Negotiator::CollectSubtree.
void ReadinessTable::WithdrawPartial(Named::value_type& named) {
  Collected& collected = named.second;
  const bool is_complete = RanksOf(collected) == subtree_.ToSet();
  if (is_complete && collected.stage == Stage::kTaken) return;
  collected.stage = Stage::kCollecting;
  for (auto& [contributor, variants] : std::exchange(collected.late, {})) {
    Collect(named, contributor, std::move(variants));
  }
  const RankSet present = RanksIn(collected.variants);
  for (std::size_t i = 0; i < contributors_.size(); ++i) {
    const int contributor = static_cast<int>(i);
    const RankSet ranks = contributors_[i].ToSet();
    const bool is_partial = !Without(ranks, present).empty();
    if (!is_partial || !collected.contributors.Contains(contributor)) continue;
    Remove(collected.variants, ranks);
    collected.contributors.Remove(contributor);
    --collected.count;
  }
}

RankSet ReadinessTable::RanksOf(const Collected& collected) const {
  return collected.variants.empty() ? subtree_.ToSet() : RanksIn(collected.variants);
}

SubtreeRequest ReadinessTable::Repeat(int contributor, const Response& cached) const {
  RequestVariant variant{.params = cached.params,
                         .ranks = contributors_[static_cast<std::size_t>(contributor)].ToSet(),
                         .needs = cached.needs};
  if (!cached.first_dims.empty()) {
    const std::size_t tensors = cached.params.tensor_count();
    for (const int rank : variant.ranks.ranks()) {
      const auto first = static_cast<std::size_t>(rank) * tensors;
      for (std::size_t tensor = 0; tensor < tensors; ++tensor) {
        variant.first_dims.push_back({rank, cached.first_dims[first + tensor]});
      }
    }
  }
  return {cached.name, {std::move(variant)}};
}

void ReadinessTable::Expand(int slot, const Response& cached) {
  Grow(WordOf(slot) + 1);
  expanded_.Add(slot);
  if (count_[static_cast<std::size_t>(slot)] == 0) return;
  auto& named = *named_.try_emplace(cached.name).first;
  const bool taken = Has(taken_slots_, slot);
  for (std::size_t i = 0; i < contributors_.size(); ++i) {
    if (!Has(slots_of_[i], slot)) continue;
    const int contributor = static_cast<int>(i);
    std::vector<RequestVariant> variants;
    if (!taken) variants = Repeat(contributor, cached).variants;
    Collect(named, contributor, std::move(variants));
  }
  if (taken) {
    named.second.stage = Stage::kTaken;
  } else if (IsComplete(named)) {
    Ready(named);
  }
  DropSlot(slot);
}

SlotSet ReadinessTable::TakeSlots() {
  if (ready_slots_count_ == 0) return {};
  for (std::size_t i = 0; i < ready_slots_.size(); ++i) taken_slots_[i] |= ready_slots_[i];
  SlotSet taken = SlotSet::FromWords(ready_slots_);
  std::fill(ready_slots_.begin(), ready_slots_.end(), 0);
  ready_slots_count_ = 0;
  return taken;
}

std::vector<SubtreeRequest> ReadinessTable::TakeRequests(std::size_t max_bytes) {
  std::vector<SubtreeRequest> taken;
  std::size_t bytes = 0;
  for (; taken.size() < ready_requests_.size() && bytes < max_bytes;
       bytes += WireBytes(taken.back())) {
    auto& [name, collected] = *ready_requests_[taken.size()];
    collected.stage = Stage::kTaken;
    // Sort, so that the result does not depend on the order of arrival.
    std::ranges::sort(collected.variants, {}, [](const auto& each) { return each.ranks.ranks(); });
    // While some ranks have joined, keep the variants: AgreeName checks which ranks were taken.
    taken.push_back(
        {name, joined_.empty() ? std::exchange(collected.variants, {}) : collected.variants});
  }
  ready_requests_.erase(ready_requests_.begin(),
                        ready_requests_.begin() + static_cast<std::ptrdiff_t>(taken.size()));
  if (ready_join_ != nullptr && ready_requests_.empty() && bytes < max_bytes) {
    ready_join_->second.stage = Stage::kTaken;
    taken.push_back({ready_join_->first, ready_join_->second.variants});
    ready_join_ = nullptr;
  }
  return taken;
}

bool ReadinessTable::AgreeSlots(const SlotSet& slots) {
  const Words& words = slots.words();
  if (words.size() > taken_slots_.size()) return false;
  for (std::size_t i = 0; i < words.size(); ++i) {
    if ((words[i] & ~taken_slots_[i]) != 0) return false;
  }
  for (std::size_t i = 0; i < words.size(); ++i) {
    for (Words& own : slots_of_) own[i] &= ~words[i];
    taken_slots_[i] &= ~words[i];
    for (std::uint64_t rest = words[i]; rest != 0; rest &= rest - 1) {
      count_[i * kBits + static_cast<std::size_t>(std::countr_zero(rest))] = 0;
    }
  }
  return true;
}

bool ReadinessTable::AgreeName(const std::string& name, int slot, const RankSet& absent) {
  const RankSet absent_here = absent.empty() ? absent : Intersection(absent, subtree_.ToSet());
  if (!Without(absent_here, joined_).empty()) return false;
  const bool all_absent = absent_here.count() == subtree_.count();
  if (const auto found = named_.find(name); found != named_.end()) {
    // These contributions are not part of the agreement, even if the parent has received them.
    if (all_absent) return true;
    const Collected& collected = found->second;
    if (collected.stage != Stage::kTaken) return false;
    const bool all_present = collected.variants.empty() && absent_here.empty();
    if (!all_present && RanksOf(collected) != Without(subtree_.ToSet(), absent_here)) return false;
    BeginNextRound(found);
    if (slot >= 0 && !named_.contains(name)) ForgetSlot(slot);
    return true;
  }
  if (slot < 0 || !Has(taken_slots_, slot)) return all_absent;
  if (!absent_here.empty()) return false;
  DropSlot(slot);
  return true;
}

RankSet ReadinessTable::SubmittedRanks(const std::string& name, int slot) const {
  if (const auto found = named_.find(name); found != named_.end()) return RanksOf(found->second);
  RankSet ranks;
  for (std::size_t i = 0; i < contributors_.size(); ++i) {
    if (slot >= 0 && Has(slots_of_[i], slot)) ranks.Add(contributors_[i].ToSet());
  }
  return ranks;
}

void ReadinessTable::Clear() { *this = ReadinessTable(std::move(contributors_)); }

bool ReadinessTable::Has(const Words& words, int slot) {
  return WordOf(slot) < words.size() && (words[WordOf(slot)] & MaskOf(slot)) != 0;
}

void ReadinessTable::Grow(std::size_t words) {
  if (words <= ready_slots_.size()) return;
  for (Words& own : slots_of_) own.resize(words);
  ready_slots_.resize(words);
  taken_slots_.resize(words);
  count_.resize(words * kBits);
}

void ReadinessTable::DropSlot(int slot) {
  const std::size_t word = WordOf(slot);
  const std::uint64_t mask = MaskOf(slot);
  for (Words& own : slots_of_) own[word] &= ~mask;
  if ((ready_slots_[word] & mask) != 0) --ready_slots_count_;
  ready_slots_[word] &= ~mask;
  taken_slots_[word] &= ~mask;
  count_[static_cast<std::size_t>(slot)] = 0;
}

}  // namespace hora
