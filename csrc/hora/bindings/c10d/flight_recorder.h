// The last torch.distributed operations of this process.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "hora/base/clock.h"
#include "hora/queue/handle.h"
#include "hora/tensor/tensor_view.h"

namespace hora::bindings::c10d {

// A ring buffer that all groups share. It does not allocate in the steady state. Every method
// requires the GIL.
class FlightRecorder {
 public:
  struct Times {
    TimePoint created{};
    TimePoint started{};
    TimePoint completed{};
  };

  struct Operation {
    int group = 0;
    const char* name = "";     // a string literal
    std::uint64_t number = 0;  // among the group's collectives, or among its sends and receives
    Duration timeout{};        // zero: the group's
    int peer = -1;             // of a send or receive
    std::shared_ptr<const Handle> handle = nullptr;  // null after MarkCompleted
  };

  static FlightRecorder& Instance();  // never destroyed

  // Sets the capacity, and the function that DumpAfterTimeout calls. Discards all records.
  void Configure(std::size_t capacity, pybind11::object dump);

  // Records the operation with the shapes and dtypes of its tensors, and returns the record's id.
  std::uint64_t Add(Operation&& operation, std::span<const TensorView> inputs,
                    std::span<const TensorView> outputs);
  // Releases the handle of a collective, which may own its output.
  void MarkCompleted(std::uint64_t id);
  std::uint64_t NextMessageNumber(int group) { return ++message_numbers_[group]; }

  pybind11::list Records() const;  // a dictionary per record, oldest first
  void DumpAfterTimeout() const;   // never raises

 private:
  struct Record {
    Operation operation;
    // For each input and then each output: its dtype, its number of dimensions, and its sizes.
    std::vector<std::int64_t> tensors;
    std::size_t input_count = 0;
    Times times;  // once the operation has no handle
    unsigned long thread = 0;
  };

  std::vector<Record> records_;  // indexed by id % capacity_
  std::size_t capacity_ = 0;
  std::uint64_t next_id_ = 0;
  std::map<int, std::uint64_t> message_numbers_;
  pybind11::object dump_;
};

}  // namespace hora::bindings::c10d
