#include "hora/bindings/c10d/flight_recorder.h"

#include <pybind11/stl.h>

#include <chrono>
#include <utility>

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

py::list ShapesAndDtypes(const std::vector<TensorView>& views) {
  py::list all;
  for (const TensorView& view : views) {
    const auto dims = view.shape.dims();
    all.append(py::make_tuple(std::vector(dims.begin(), dims.end()), ToString(view.dtype)));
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

std::uint64_t FlightRecorder::Add(Record&& record) {
  if (capacity_ == 0) return 0;
  record.created = Now();
  record.thread = PyThread_get_thread_ident();
  if (records_.size() < capacity_) {
    records_.push_back(std::move(record));
  } else {
    records_[next_id_ % capacity_] = std::move(record);
  }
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
    const std::shared_ptr<Handle> handle = record.handle.lock();
    const bool has_succeeded = handle != nullptr && handle->done() && handle->status().ok();
    all.append(py::dict(
        "id"_a = id, "group"_a = record.group, "operation"_a = record.operation,
        "number"_a = record.number, "peer"_a = record.peer,
        "inputs"_a = ShapesAndDtypes(record.inputs), "outputs"_a = ShapesAndDtypes(record.outputs),
        "timeout_s"_a = std::chrono::duration<double>(record.timeout).count(),
        "age_s"_a = std::chrono::duration<double>(now - record.created).count(),
        "thread"_a = record.thread, "is_completed"_a = record.is_completed || has_succeeded));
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
