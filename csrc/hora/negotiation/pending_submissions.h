// PendingSubmissions: the operations that this rank has submitted and that are not yet agreed.
#pragma once

#include <cstddef>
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

   private:
    friend class PendingSubmissions;
    int slot = -1;
    int older = -1;
    int newer = -1;
  };

  // `slot` is -1 if the name is not cached.
  void Add(const Request& request, int slot, TimePoint now, TensorEntry* entry = nullptr);
  // TakeSlot and Take remove a record and return its entry, or null if there is no record.
  TensorEntry* TakeSlot(int slot);
  TensorEntry* Take(const std::string& name, int slot);  // slot: current cache slot, or -1
  void SlotEvicted(int slot);                            // indexes the record by name instead
  // Resets the submission time of an uncached operation to `now`, if it is pending.
  void Renew(const std::string& name, TimePoint now);
  // Does the same for all operations whose name has the prefix, except for very recent ones.
  void RenewWithPrefix(std::string_view prefix, TimePoint now);
  void Postpone(Duration delay);  // adds to all submission times
  const Record* Find(const std::string& name, int slot) const;
  void Clear();

  std::size_t size() const { return size_; }
  bool has_timeouts() const { return timeouts_ != 0; }  // some record has a timeout
  const Record* oldest() const { return At(oldest_); }
  const Record* NewerThan(const Record& record) const { return At(record.newer); }

  // Returns the oldest record that has not been reported as stalled. All older records have been.
  const Record* oldest_unreported() const { return At(unreported_); }
  void MarkReported() { unreported_ = records_[Index(unreported_)].newer; }

 private:
  static std::size_t Index(int record) { return static_cast<std::size_t>(record); }
  const Record* At(int record) const { return record < 0 ? nullptr : &records_[Index(record)]; }
  int InSlot(int slot) const;
  int IndexOf(const std::string& name, int slot) const;
  TensorEntry* TakeRecord(int index);
  void Append(int index, TimePoint now);
  void Unlink(int index);

  std::vector<Record> records_;
  std::vector<int> free_;
  std::vector<int> by_slot_;
  std::unordered_map<std::string, int> by_name_;
  std::size_t size_ = 0;
  std::size_t timeouts_ = 0;  // the number of records with a timeout
  int oldest_ = -1;
  int newest_ = -1;
  int unreported_ = -1;
};

}  // namespace hora
