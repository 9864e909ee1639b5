#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {

namespace py = pybind11;

TorchCallbacks& GetTorchCallbacks() {
  static auto* calls = new TorchCallbacks();  // never destroyed: there may be no interpreter by then
  return *calls;
}

void MarkChanged(PyObject* tensors, bool is_group) {
  PyObject* mark = GetTorchCallbacks().mark_changed.ptr();
  if (mark == nullptr) return;
  const auto all = py::reinterpret_steal<py::object>(is_group ? PySequence_Tuple(tensors)
                                                              : PyTuple_Pack(1, tensors));
  if (!all) throw py::error_already_set();
  const auto done = py::reinterpret_steal<py::object>(PyObject_CallOneArg(mark, all.ptr()));
  if (!done) throw py::error_already_set();
}

bool ProfilerRange::IsRecorded() {
  PyObject* ask = GetTorchCallbacks().is_profiling.ptr();
  if (ask == nullptr) return false;
  const auto answer = py::reinterpret_steal<py::object>(PyObject_CallNoArgs(ask));
  if (!answer) throw py::error_already_set();
  return answer.ptr() != Py_False;
}

ProfilerRange::ProfilerRange(std::string_view kind, std::string_view name) {
  range_ = GetTorchCallbacks().profiled(kind, name);
  range_.attr("__enter__")();
}

ProfilerRange::~ProfilerRange() {
  const py::error_scope raised;  // an operation's error may be on its way
  try {
    range_.attr("__exit__")(py::none(), py::none(), py::none());
  } catch (py::error_already_set& failure) {
    failure.discard_as_unraisable("the end of a profiler's range");
  }
}

}  // namespace hora::bindings
