// The last torch.distributed operations of this process.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/queue/handle.h"
#include "hora/tensor/tensor_view.h"

namespace hora::bindings::c10d {

// A ring buffer that all groups share. Every method requires the GIL.
class FlightRecorder {
 public:
  struct Record {
    int group = 0;
    const char* operation = "";  // a string literal
    std::uint64_t number = 0;    // among the group's collectives, or among its sends and receives
    int peer = -1;               // of a send or receive
    std::vector<TensorView> inputs;  // only the shapes and dtypes remain valid
    std::vector<TensorView> outputs;
    Duration timeout{};            // zero: the group's
    std::weak_ptr<Handle> handle;  // tells whether an operation without a waiter has completed
    TimePoint created{};
    unsigned long thread = 0;
    bool is_completed = false;
  };

  static FlightRecorder& Instance();  // never destroyed

  // Sets the capacity, and the function that DumpAfterTimeout calls. Discards all records.
  void Configure(std::size_t capacity, pybind11::object dump);

  std::uint64_t Add(Record&& record);  // sets the time and thread, and returns the record's id
  void MarkCompleted(std::uint64_t id);
  pybind11::list Records() const;  // a dictionary per record, oldest first

  void DumpAfterTimeout() const;  // never raises

 private:
  std::vector<Record> records_;  // indexed by id % capacity_
  std::size_t capacity_ = 0;
  std::uint64_t next_id_ = 0;
  pybind11::object dump_;
};

}  // namespace hora::bindings::c10d
