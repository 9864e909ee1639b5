#include "hora/bindings/tensor/torch_callbacks.h"

#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {

namespace py = pybind11;

TorchCallbacks& GetTorchCallbacks() {
  static auto* callbacks = new TorchCallbacks();  // never destroyed: Python may be gone by then
  return *callbacks;
}

void MarkChanged(PyObject* tensors, bool is_group) {
  PyObject* mark = GetTorchCallbacks().mark_changed.ptr();
  if (mark == nullptr) return;
  const auto all = StealOrRaise(is_group ? PySequence_Tuple(tensors) : PyTuple_Pack(1, tensors));
  StealOrRaise(PyObject_CallOneArg(mark, all.ptr()));
}

bool ProfilerRange::IsRecorded() {
  PyObject* is_profiling = GetTorchCallbacks().is_profiling.ptr();
  if (is_profiling == nullptr) return false;
  return StealOrRaise(PyObject_CallNoArgs(is_profiling)).ptr() != Py_False;
}

ProfilerRange::ProfilerRange(std::string_view kind, std::string_view name) {
  range_ = GetTorchCallbacks().profiled(kind, name);
  range_.attr("__enter__")();
}

ProfilerRange::~ProfilerRange() {
  const py::error_scope raised;  // preserves an exception that is propagating
  try {
    range_.attr("__exit__")(py::none(), py::none(), py::none());
  } catch (py::error_already_set& failure) {
    failure.discard_as_unraisable("exiting a profiler range");
  }
}

}  // namespace hora::bindings
