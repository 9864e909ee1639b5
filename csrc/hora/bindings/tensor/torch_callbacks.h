// Callbacks into PyTorch that hora.torch registers once. See also cuda_callbacks.h.
#pragma once

#include <pybind11/pybind11.h>

#include <string_view>

namespace hora::bindings {

// Empty until hora.torch is imported, and never destroyed. Guarded by the GIL.
struct TorchCallbacks {
  pybind11::object handle_class;  // the class of the handles returned to Python
  pybind11::object empty_like;    // (tensor) -> a new output tensor
  pybind11::object mark_changed;  // (tensors): bumps their autograd version counters
  pybind11::object is_profiling;  // () -> True while the profiler records
  pybind11::object profiled;      // (kind, name) -> the context manager of a profiler range
};

TorchCallbacks& GetTorchCallbacks();

// Reports an in-place write by the engine to autograd, for a tensor or a sequence of tensors.
void MarkChanged(PyObject* tensors, bool is_group);

// Records the PyTorch profiler range "hora::<kind> <name>" for its scope. Check IsRecorded first.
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
