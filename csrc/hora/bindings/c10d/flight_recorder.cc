#include "hora/bindings/c10d/flight_recorder.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <optional>
#include <string_view>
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

FlightRecorder::Times TimesOf(const Handle& handle) {
  const OperationTimes& times = handle.times();
  // A sender may complete before its call starts.
  const TimePoint started = std::min(times.started.get(), times.completed.get());
  return {times.created, started, times.completed.get()};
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
  record.thread = PyThread_get_thread_ident();
  return next_id_++;
}

void FlightRecorder::MarkCompleted(std::uint64_t id) {
  if (id >= next_id_ || next_id_ - id > capacity_) return;
  Record& record = records_[id % capacity_];
  if (const auto handle = std::move(record.operation.handle)) record.times = TimesOf(*handle);
}

py::list FlightRecorder::Records() const {
  using pybind11::literals::operator""_a;
  // Creating Python objects can release the GIL, and another thread may then add records.
  const std::vector<Record> records = records_;
  const std::uint64_t end = next_id_;
  const TimePoint now = Now();
  const auto age_s = [now](TimePoint time) { return Seconds(now - time); };
  py::list all;
  for (std::uint64_t id = end - records.size(); id < end; ++id) {
    const Record& record = records[id % records.size()];
    const auto& [group, name, number, timeout, peer, handle] = record.operation;
    // Only MarkCompleted knows that the GPU has finished a collective.
    const bool is_message = name == std::string_view("send") || name == std::string_view("recv");
    const bool is_completed =
        handle == nullptr || (is_message && handle->done() && handle->status().ok());
    const Times times = handle == nullptr ? record.times : TimesOf(*handle);
    const bool has_started = is_completed || handle->times().started.is_set();
    all.append(py::dict(
        "id"_a = id, "group"_a = group, "operation"_a = name, "number"_a = number, "peer"_a = peer,
        "tensors"_a = ShapesAndDtypes(record.tensors), "input_count"_a = record.input_count,
        "timeout_s"_a = Seconds(timeout), "age_s"_a = age_s(times.created),
        "started_age_s"_a = has_started ? std::optional(age_s(times.started)) : std::nullopt,
        "completed_age_s"_a = is_completed ? std::optional(age_s(times.completed)) : std::nullopt,
        "thread"_a = record.thread, "is_completed"_a = is_completed));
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
