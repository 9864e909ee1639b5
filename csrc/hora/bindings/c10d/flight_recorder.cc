#include "hora/bindings/c10d/flight_recorder.h"

#include <pybind11/stl.h>

#include <chrono>
#include <utility>

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

// Returns (shape, dtype) for each tensor of Record::tensors.
py::list ShapesAndDtypes(std::span<const std::int64_t> encoded) {
  py::list all;
  while (!encoded.empty()) {
    const auto dims = encoded.subspan(2, static_cast<std::size_t>(encoded[1]));
    const auto dtype = static_cast<DType>(encoded[0]);
    all.append(py::make_tuple(std::vector(dims.begin(), dims.end()), ToString(dtype)));
    encoded = encoded.subspan(2 + dims.size());
  }
  return all;
}

}  // namespace

FlightRecorder& FlightRecorder::Instance() {
  static auto* recorder = new FlightRecorder();
  return *recorder;
}

void FlightRecorder::Configure(std::size_t capacity, py::object dump) {
  *this = {};
  capacity_ = capacity;
  dump_ = std::move(dump);
}

std::uint64_t FlightRecorder::Add(Operation&& operation, std::span<const TensorView> inputs,
                                  std::span<const TensorView> outputs) {
  if (capacity_ == 0) return 0;
  const std::size_t index = next_id_ % capacity_;
  Record& record = index < records_.size() ? records_[index] : records_.emplace_back();
  record.operation = std::move(operation);
  record.tensors.clear();
  for (const std::span<const TensorView> views : {inputs, outputs}) {
    for (const TensorView& view : views) {
      record.tensors.push_back(static_cast<std::int64_t>(view.dtype));
      record.tensors.push_back(view.shape.rank());
      for (const std::int64_t size : view.shape.dims()) record.tensors.push_back(size);
    }
  }
  record.input_count = inputs.size();
  record.created = Now();
  record.thread = PyThread_get_thread_ident();
  record.is_completed = false;
  return next_id_++;
}

void FlightRecorder::MarkCompleted(std::uint64_t id) {
  if (id < next_id_ && next_id_ - id <= capacity_) records_[id % capacity_].is_completed = true;
}

py::list FlightRecorder::Records() const {
  using pybind11::literals::operator""_a;
  // Creating Python objects can release the GIL, and another thread may then add records.
  const std::vector<Record> records = records_;
  const std::uint64_t end = next_id_;
  const TimePoint now = Now();
  py::list all;
  for (std::uint64_t id = end - records.size(); id < end; ++id) {
    const Record& record = records[id % records.size()];
    const auto& [group, name, number, timeout, peer, message] = record.operation;
    const bool is_delivered = message != nullptr && message->done() && message->status().ok();
    all.append(py::dict(
        "id"_a = id, "group"_a = group, "operation"_a = name, "number"_a = number, "peer"_a = peer,
        "tensors"_a = ShapesAndDtypes(record.tensors), "input_count"_a = record.input_count,
        "timeout_s"_a = std::chrono::duration<double>(timeout).count(),
        "age_s"_a = std::chrono::duration<double>(now - record.created).count(),
        "thread"_a = record.thread, "is_completed"_a = record.is_completed || is_delivered));
  }
  return all;
}

void FlightRecorder::DumpAfterTimeout() const {
  try {
    if (dump_) dump_();
  } catch (py::error_already_set& failure) {
    failure.discard_as_unraisable("dumping the flight recorder");
  }
}

}  // namespace hora::bindings::c10d
