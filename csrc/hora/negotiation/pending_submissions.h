// PendingSubmissions: the operations that this rank has submitted and that are not yet agreed.
#pragma once

#include <cstddef>
#include <functional>
#include <list>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "hora/base/clock.h"
#include "hora/wire/request.h"
#include "hora/wire/response.h"

namespace hora {

struct TensorEntry;  // defined in queue/

// A list, oldest first, indexed by cache slot or, for uncached operations, by name. Records and
// their strings are reused, so the steady state does not allocate. Not thread-safe.
class PendingSubmissions {
 public:
  struct Record {
    std::string name;
    OpKind kind = OpKind::kAllreduce;
    std::string call;  // see OpParams
    TimePoint since;
    Duration timeout{};            // zero: the stall timeout applies
    TensorEntry* entry = nullptr;  // opaque; returned by Take
    int slot = -1;                 // -1 if the record is indexed by name
  };

  PendingSubmissions() = default;
  PendingSubmissions(const PendingSubmissions&) = delete;
  PendingSubmissions& operator=(const PendingSubmissions&) = delete;

  // `slot` is -1 if the name is not cached.
  void Add(const Request& request, int slot, TimePoint now, TensorEntry* entry = nullptr);
  // TakeSlot and Take remove a record and return its entry, or null if there is no record.
  // `slot` is the name's current cache slot, or -1.
  TensorEntry* TakeSlot(int slot) { return TakeRecord(InSlot(slot)); }
  TensorEntry* Take(const std::string& name, int slot) { return TakeRecord(Locate(name, slot)); }
  void SlotEvicted(int slot);  // indexes the record by name instead
  // Resets the submission time of an uncached operation to `now`, if it is pending.
  void Renew(const std::string& name, TimePoint now);
  // Does the same for all operations whose name has the prefix, except for very recent ones.
  void RenewWithPrefix(std::string_view prefix, TimePoint now);
  // Moves the submission time of each record to the result of `start_of`, if that is later.
  void Delay(const std::function<TimePoint(const Record&)>& start_of);
  void Postpone(Duration delay);  // adds to all submission times
  const Record* Find(const std::string& name, int slot) const { return At(Locate(name, slot)); }
  void Clear();

  std::size_t size() const { return records_.size(); }
  bool has_timeouts() const { return timeouts_ != 0; }  // some record has a timeout
  const Record* oldest() const { return records_.empty() ? nullptr : &records_.front(); }
  const std::list<Record>& records() const { return records_; }

  // Returns the oldest record that has not been reported as stalled. All older records have been.
  const Record* oldest_unreported() const { return At(unreported_); }
  void MarkReported() { ++unreported_; }

 private:
  using Position = std::list<Record>::iterator;

  const Record* At(Position record) const { return record == none_ ? nullptr : &*record; }
  Position InSlot(int slot) const;
  Position Locate(const std::string& name, int slot) const;
  TensorEntry* TakeRecord(Position record);
  void Append(Position record, TimePoint now);  // moves the record from free_ to records_
  void Unlink(Position record);                 // moves it back

  std::list<Record> records_;
  std::list<Record> free_;
  const Position none_ = records_.end();
  Position unreported_ = none_;
  std::vector<Position> by_slot_;
  std::unordered_map<std::string, Position> by_name_;
  std::size_t timeouts_ = 0;  // the number of records with a timeout
};

}  // namespace hora
