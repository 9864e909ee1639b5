#include "hora/negotiation/pending_submissions.h"

#include <algorithm>
#include <iterator>

namespace hora {

void PendingSubmissions::Add(const Request& request, int slot, TimePoint now, TensorEntry* entry) {
  if (free_.empty()) free_.emplace_back();
  const Position record = free_.begin();
  record->name = request.name;
  record->kind = request.params.kind;
  record->call = request.params.call;
  record->slot = slot;
  record->entry = entry;
  record->timeout = request.timeout;
  if (record->timeout != Duration::zero()) ++timeouts_;
  Append(record, now);
  if (slot < 0) {
    by_name_.emplace(record->name, record);
    return;
  }
  if (slot >= std::ssize(by_slot_)) by_slot_.resize(static_cast<std::size_t>(slot) + 1, none_);
  by_slot_[static_cast<std::size_t>(slot)] = record;
}

void PendingSubmissions::Append(Position record, TimePoint now) {
  // Keep the list sorted by time, even if the caller's clock goes backward.
  record->since = records_.empty() ? now : std::max(now, records_.back().since);
  records_.splice(records_.end(), free_, record);
  if (unreported_ == none_) unreported_ = record;
}

void PendingSubmissions::Unlink(Position record) {
  if (unreported_ == record) ++unreported_;
  free_.splice(free_.begin(), records_, record);
}

void PendingSubmissions::Renew(const std::string& name, TimePoint now) {
  const Position record = Locate(name, -1);
  if (record == none_) return;
  Unlink(record);
  Append(record, now);
}

// Skipping the recent records keeps a burst of agreements from taking quadratic time.
void PendingSubmissions::RenewWithPrefix(std::string_view prefix, TimePoint now) {
  const TimePoint recent = now - std::chrono::milliseconds(1);
  for (Position next = records_.begin(); next != none_ && next->since < recent;) {
    const Position record = next++;
    if (!record->name.starts_with(prefix)) continue;
    Unlink(record);
    Append(record, now);
  }
}

// A delayed record counts as unreported, so it follows all reported ones.
void PendingSubmissions::Delay(const std::function<TimePoint(const Record&)>& start_of) {
  for (Position next = records_.begin(); next != none_;) {
    const Position record = next++;
    const TimePoint start = start_of(*record);
    if (start <= record->since) continue;
    Unlink(record);
    Position place = none_;
    while (place != unreported_ && std::prev(place)->since > start) --place;
    record->since = place == records_.begin() ? start : std::max(start, std::prev(place)->since);
    records_.splice(place, free_, record);
    if (unreported_ == place) unreported_ = record;
  }
}

void PendingSubmissions::Postpone(Duration delay) {
  for (Record& record : records_) record.since += delay;
}

void PendingSubmissions::SlotEvicted(int slot) {
  const Position record = InSlot(slot);
  if (record == none_) return;
  by_slot_[static_cast<std::size_t>(slot)] = none_;
  record->slot = -1;
  by_name_.emplace(record->name, record);
}

void PendingSubmissions::Clear() {
  while (!records_.empty()) TakeRecord(records_.begin());
}

PendingSubmissions::Position PendingSubmissions::InSlot(int slot) const {
  if (slot < 0 || slot >= std::ssize(by_slot_)) return none_;
  return by_slot_[static_cast<std::size_t>(slot)];
}

PendingSubmissions::Position PendingSubmissions::Locate(const std::string& name, int slot) const {
  if (const Position record = InSlot(slot); record != none_ || by_name_.empty()) return record;
  const auto found = by_name_.find(name);
  return found == by_name_.end() ? none_ : found->second;
}

TensorEntry* PendingSubmissions::TakeRecord(Position record) {
  if (record == none_) return nullptr;
  if (record->slot >= 0) {
    by_slot_[static_cast<std::size_t>(record->slot)] = none_;
  } else {
    by_name_.erase(record->name);
  }
  Unlink(record);
  if (record->timeout != Duration::zero()) --timeouts_;
  return record->entry;
}

}  // namespace hora
