// Lets a rank return from a negotiated gather or reduce in which it only sends.
#pragma once

#include <cstddef>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/queue/tensor_queue.h"

namespace hora {

// Negotiation waits for all ranks, but on Gloo such a rank does not wait for the other senders, and
// programs depend on that. If the call is not agreed soon, this class copies its input and
// completes its handle. The call later runs on the copy. Requires the progress lock; never blocks.
class EarlySends {
 public:
  // The queue must outlive this object.
  EarlySends(TensorQueue& queue, int rank, int size) : queue_(queue), rank_(rank), size_(size) {}

  // Add ignores an entry of any other kind. Call Remove once the negotiator has returned the entry.
  void Add(TensorEntry* entry, TimePoint now) {
    if (entry->call.flows_to_root) AddSender(entry, now);
  }
  void Remove(const TensorEntry* entry) {
    if (!waiting_.empty()) RemoveSender(entry);
  }
  void Clear() { waiting_.clear(); }

  TimePoint NextDeadline() const {
    return waiting_.empty() ? TimePoint::max() : waiting_.front().due;
  }
  void Tick(TimePoint now);

 private:
  struct Waiting {
    TensorEntry* entry;
    TimePoint due;
  };

  void AddSender(TensorEntry* entry, TimePoint now);
  void RemoveSender(const TensorEntry* entry);
  bool HasRoom();

  TensorQueue& queue_;
  const int rank_;
  const int size_;
  std::vector<Waiting> waiting_;  // oldest first
  std::vector<std::weak_ptr<std::vector<std::byte>>> copies_;
};

}  // namespace hora
