// Lets a rank return from a negotiated gather or reduce in which it only sends.
#pragma once

#include <cstddef>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/engine/lanes/call_path.h"
#include "hora/queue/tensor_queue.h"

namespace hora {

// Negotiation waits for all ranks, but on Gloo such a rank does not wait for the other senders, and
// programs depend on that. If the call is not agreed soon, this class copies its input and
// completes its handle. The call later runs on the copy. Never blocks.
class EarlySends final : public CallPath {
 public:
  // The queue must outlive this object.
  EarlySends(TensorQueue& queue, int rank, int size) : queue_(queue), rank_(rank), size_(size) {}

  Status Admit(std::span<TensorEntry* const> fresh, Negotiator& negotiator, TimePoint now) override;
  void Confirm(const TensorEntry& entry, const Response&) override { Remove(entry); }
  void Reject(const TensorEntry& entry, const Status&) override { Remove(entry); }
  TimePoint NextDeadline() const override {
    return waiting_.empty() ? TimePoint::max() : waiting_.front().due;
  }
  void Tick(TimePoint now) override;
  void Drop() override { waiting_.clear(); }

 private:
  struct Waiting {
    TensorEntry* entry;
    TimePoint due;
  };

  void Remove(const TensorEntry& entry);
  bool HasRoom();

  TensorQueue& queue_;
  const int rank_;
  const int size_;
  std::vector<Waiting> waiting_;  // oldest first
  std::vector<std::weak_ptr<std::vector<std::byte>>> copies_;
};

}  // namespace hora
