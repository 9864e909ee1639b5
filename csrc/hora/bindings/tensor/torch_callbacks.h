// What hora.torch has told of itself and of PyTorch, once; device_calls.h has what GPUs need.
#pragma once

#include <pybind11/pybind11.h>

#include <string_view>

namespace hora::bindings {

// Live as long as the process; empty where hora.torch is not imported. Guarded by the GIL.
struct TorchCallbacks {
  pybind11::object handle_class;  // of the handles that Python gets
  pybind11::object empty_like;    // (tensor) -> a new one for the result
  pybind11::object mark_changed;  // ((tensor, …)): lets autograd know that they have changed
  pybind11::object is_profiling;  // () -> bool: whether somebody records ranges
  pybind11::object profiled;      // (kind, name) -> the context that is such a range
};

TorchCallbacks& GetTorchCallbacks();

// The engine writes behind autograd's back: tells it of a tensor, or of a sequence of them.
void MarkChanged(PyObject* tensors, bool is_group);

// The range "hora::<kind> <name>" of PyTorch's profiler, while it lives. For where one is recorded,
// which is asked first.
class ProfilerRange {
 public:
  ProfilerRange(std::string_view kind, std::string_view name);
  ~ProfilerRange();
  ProfilerRange(const ProfilerRange&) = delete;
  ProfilerRange& operator=(const ProfilerRange&) = delete;

  static bool IsRecorded();

 private:
  pybind11::object range_;
};

}  // namespace hora::bindings
