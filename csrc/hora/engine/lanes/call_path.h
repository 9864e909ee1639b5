// How the calls of a torch.distributed group pass through the negotiation.
#pragma once

#include <span>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/negotiation/negotiator.h"
#include "hora/queue/tensor_entry.h"

namespace hora {

// Stands between the queue and the negotiator of a process set, because a torch.distributed call
// may complete before the ranks have agreed on it. A set uses DirectCalls if the transport runs its
// collectives, and otherwise EarlySends. Both leave the order of calls to TensorQueue::Push.
//
// Requires the progress lock, except for Executes and NeedsAttention.
class CallPath {
 public:
  virtual ~CallPath() = default;

  // Returns whether this object transfers the entry's data and completes it. Otherwise a lane does
  // so after the agreement. Ranks with equal requests get the same answer.
  virtual bool Executes(const TensorEntry& /*entry*/) const { return false; }

  // Submits every fresh entry to the negotiator, now or in a later call, and advances the
  // transfers. An error is fatal for the set; the handles are then still pending.
  virtual Status Admit(std::span<TensorEntry* const> fresh, Negotiator& negotiator,
                       TimePoint now) = 0;

  // Returns for how long a thread waited until the last rank made a call that this object executes.
  virtual Duration RecordArrival(const TensorEntry&, const LastArrival&, TimePoint) { return {}; }
  // Every entry that the negotiator returns is then passed to one of these two methods.
  virtual void Confirm(const TensorEntry& entry, const Response& response) = 0;
  virtual void Reject(const TensorEntry& entry, const Status& error) = 0;

  virtual bool NeedsAttention() const { return false; }  // Admit has work
  virtual TimePoint NextDeadline() const = 0;            // Admit and Tick must be called by then
  virtual void Tick(TimePoint /*now*/) {}

  // A rank may exit as soon as it has finished a call. As on Gloo, the other ranks then still
  // finish that call from the messages that are on their way. Both methods block briefly.
  //
  // FinishLastCalls continues the pending calls. ReceiveAfterFailure runs a call that is made after
  // Drop and in which this rank only receives, and returns whether it has succeeded.
  virtual void FinishLastCalls(Negotiator& /*negotiator*/) {}
  virtual bool ReceiveAfterFailure(const TensorEntry& /*entry*/) { return false; }

  // Cancels all calls, so that their entries may be destroyed.
  virtual void Drop() = 0;
};

}  // namespace hora
