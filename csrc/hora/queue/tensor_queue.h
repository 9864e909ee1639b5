// The queue that holds operations from submission to completion.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/queue/tensor_entry.h"

namespace hora {

// Diagnostic information about an incomplete operation.
struct PendingOperation {
  OpKind kind = OpKind::kAllreduce;
  std::string name;
  TimePoint since;         // submission time, accurate to a few milliseconds
  std::uint64_t call = 0;  // see GroupCall::number
  RankSet missing;         // see TensorQueue::SetMissing
  std::shared_ptr<const Handle> handle;
};

// Owns the entries; the engine's stages pass them on by pointer. Any thread may call Push, Pending
// and the counters. The negotiating and executing threads call the other methods, each for its own
// entries. No call but Detach and Drain blocks for longer than a lookup.
class TensorQueue {
 public:
  // Returns kInvalidArgument if the name is in use or this rank has a pending join. After Close,
  // returns the status given to Close.
  //
  // A call of a torch.distributed group is deferred while an earlier call has its name, or has a
  // conflicting footprint: programs written for NCCL pass a tensor to a second call without waiting
  // for the first. All later calls are deferred too, which keeps their order. Ranks may defer
  // different calls, because a call only ever waits for earlier ones.
  //
  // An operation with a generated name is deferred until the earlier ones with that name have been
  // removed, so that it cannot match one of them on another rank. So is any operation that has the
  // name of a detached one. A join follows all of these.
  Status Push(TensorEntry&& entry);

  // Appends the entries pushed since the last call to `fresh`. They stay valid and unchanged until
  // they are removed. Calls their `write_input` without the lock.
  void Drain(std::vector<TensorEntry*>& fresh);

  // Returns the pending entry with that name, or null.
  TensorEntry* Find(std::string_view name);

  // Records the group ranks that a stall warning has found missing for a pending operation.
  void SetMissing(std::string_view name, const RankSet& missing);

  // Removes the entry and returns its handle. The entry's name and memory may then be reused, so
  // deferred calls may become fresh.
  std::shared_ptr<Handle> Remove(TensorEntry* entry);
  // Removes several entries and appends their handles in the same order.
  void Remove(std::span<TensorEntry* const> entries, std::vector<std::shared_ptr<Handle>>& handles);

  // Completes the entry's handle, after which the engine must not use the caller's memory. The
  // entry and its name stay pending, with Outcome::confirmation as their handle. Deferred calls
  // may become fresh.
  void CompleteEarly(TensorEntry& entry, Status status);

  // Replaces the memory of a pending operation on one host tensor by a private copy, so that the
  // caller may free it. No thread may be executing the operation. Returns false if the queue does
  // not have it.
  bool Detach(const Handle& handle);

  // Makes later calls of Push fail with `status`. Pending entries are kept.
  void RejectNew(Status status);
  // Like RejectNew, but also removes all pending entries and returns their handles.
  std::vector<std::shared_ptr<Handle>> Close(Status status);

  bool has_fresh() const { return fresh_count_.load() != 0; }
  std::size_t fresh_bytes() const { return fresh_bytes_.load(); }  // input bytes not yet drained
  // Returns whether an entry that is not yet drained is not expected on the bulk lane.
  bool has_fresh_urgent() const { return has_fresh_urgent_.load(); }
  // Returns whether all entries that are not yet drained have Handle::expects_more.
  bool fresh_expects_more() const { return fresh_expects_more_.load(); }
  // Returns when the first of them arrived. Valid only if there is one, and all have that hint.
  TimePoint fresh_since() const { return fresh_since_.load(); }
  std::size_t pending() const { return pending_count_.load(); }
  std::size_t unconfirmed() const { return early_count_.load(); }  // pending, but completed early
  std::vector<PendingOperation> Pending() const;                   // in order of submission
  // Returns the number of the last call that has taken its name.
  const std::atomic<std::uint64_t>& last_named_call() const { return last_named_call_; }

 private:
  void TakeFresh(std::vector<TensorEntry*>& fresh);
  // TryInsert leaves `entry` unchanged if its name or, for a call, its memory is in use.
  TensorEntry* FindLocked(const std::string& name) HORA_REQUIRES(mutex_);
  bool TryInsert(TensorEntry& entry) HORA_REQUIRES(mutex_);
  bool TryDeferByName(TensorEntry& entry) HORA_REQUIRES(mutex_);
  void InsertSuccessorOf(const TensorEntry& removed) HORA_REQUIRES(mutex_);
  void ResetFresh() HORA_REQUIRES(mutex_);
  void InsertDeferred() HORA_REQUIRES(mutex_);
  void ReleaseMemory(const TensorEntry& entry) HORA_REQUIRES(mutex_);
  std::shared_ptr<Handle> RemoveLocked(TensorEntry* entry) HORA_REQUIRES(mutex_);

  mutable Mutex mutex_;
  std::unordered_map<std::string, TensorEntry> entries_ HORA_GUARDED_BY(mutex_);  // by name
  std::vector<TensorEntry*> fresh_ HORA_GUARDED_BY(mutex_);
  // The calls in entries_ that may still use the caller's memory, oldest first.
  std::vector<const TensorEntry*> memory_users_ HORA_GUARDED_BY(mutex_);
  std::deque<TensorEntry> deferred_ HORA_GUARDED_BY(mutex_);  // empty if entries_ is
  // By name, the other deferred operations, oldest first. Each name is also in entries_.
  std::unordered_map<std::string, std::list<TensorEntry>> successors_ HORA_GUARDED_BY(mutex_);
  std::optional<TensorEntry> deferred_join_ HORA_GUARDED_BY(mutex_);  // waits for successors_
  bool joined_ HORA_GUARDED_BY(mutex_) = false;                       // a join is pending
  TimePoint newest_ HORA_GUARDED_BY(mutex_) = {};  // last submission time; strictly increasing
  Status closed_ HORA_GUARDED_BY(mutex_);

  // Written under mutex_. fresh_count_ is written last and publishes the fields below it.
  std::atomic<std::size_t> fresh_count_{0};
  std::atomic<std::size_t> fresh_bytes_{0};
  std::atomic<bool> has_fresh_urgent_{false};
  std::atomic<bool> fresh_expects_more_{true};
  std::atomic<TimePoint> fresh_since_{};
  std::atomic<std::size_t> pending_count_{0};
  std::atomic<std::size_t> early_count_{0};
  std::atomic<std::uint64_t> last_named_call_{0};
};

}  // namespace hora
