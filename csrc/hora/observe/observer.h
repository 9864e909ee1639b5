// The interface through which the engine reports events to metrics, flight recorder and timeline.
#pragma once

#include <cstdint>
#include <string_view>

#include "hora/base/status.h"
#include "hora/tensor/op_kind.h"

namespace hora {

// Identifies the operation of an event. Within a process set, operations are matched by name.
struct OpLabel {
  int process_set = 0;
  OpKind kind = OpKind::kAllreduce;
  std::string_view name;
  bool bulk = false;  // batch events: the batch runs on the bulk lane
};

// Called on any thread that runs a lane. Implementations must be fast, and must not block or throw.
class Observer {
 public:
  virtual ~Observer() = default;
  virtual void OnSubmit(const OpLabel&, std::uint64_t /*bytes*/) {}
  virtual void OnAgreed(const OpLabel&) {}
  // `label` identifies the first member. Batches of a bulk lane may overlap, and end in order.
  virtual void OnBatchBegin(const OpLabel&, std::size_t /*members*/, std::uint64_t /*bytes*/) {}
  // Reports the bytes of the current batch that were reduced in place in symmetric memory.
  virtual void OnInPlace(const OpLabel&, std::uint64_t /*bytes*/) {}
  virtual void OnBatchEnd(const OpLabel&, const Status&) {}
  virtual void OnComplete(const OpLabel&, const Status&) {}
};

}  // namespace hora
