// Bindings that select the rank's GPU and install PyTorch's CUDA callbacks.
#include <pybind11/stl.h>

#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/cuda_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

void Select(int index) {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  const Status status = [&] {
    const GilRelease release;
    return engine->device().Select(index);
  }();
  RaiseIfError(status);
}

}  // namespace

void BindDevice(py::module_& module) {
  GilAcquire::CloseAtExit();
  module.def("choose_device", &Select, py::arg("index"));
  module.def("chosen_device", [] { return CurrentEngine()->device().index(); });
  module.def(
      "set_cuda_callbacks",
      [](py::object current_stream, py::object allocate, py::object record,
         py::object empty_cache) {
        GetCudaCallbacks() = {std::move(current_stream), std::move(allocate), std::move(record),
                              std::move(empty_cache)};
        if (HasEngine()) CurrentEngine()->device().SetAllocator(ResultAllocator(), EmptyCache);
      },
      py::arg("current_stream"), py::arg("allocate"), py::arg("record"),
      py::arg("empty_cache") = py::none());
}

}  // namespace hora::bindings
