#include "hora/bindings/gradients/gradient_access.h"

#include <string>

#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Attribute lookups with an interned name skip hashing.
PyObject* Name(const char* text) { return PyUnicode_InternFromString(text); }

py::object Attribute(py::handle object, PyObject* name) {
  return StealOrRaise(PyObject_GetAttr(object.ptr(), name));
}

}  // namespace

py::object GradientOf(py::handle parameter) {
  static PyObject* const kGrad = Name("grad");
  return Attribute(parameter, kGrad);
}

void SetGradient(py::handle parameter, py::handle gradient) {
  static PyObject* const kGrad = Name("grad");
  if (PyObject_SetAttr(parameter.ptr(), kGrad, gradient.ptr()) != 0) throw py::error_already_set();
}

long VersionOf(py::handle tensor) {
  static PyObject* const kVersion = Name("_version");
  return PyLong_AsLong(Attribute(tensor, kVersion).ptr());
}

bool RequiresGrad(py::handle tensor) {
  static PyObject* const kRequiresGrad = Name("requires_grad");
  return Attribute(tensor, kRequiresGrad).ptr() != Py_False;
}

bool IsSparse(py::handle tensor) {
  static PyObject* const kIsSparse = Name("is_sparse");
  return Attribute(tensor, kIsSparse).ptr() != Py_False;
}

py::object AliasOf(py::handle tensor) {
  static PyObject* const kData = Name("data");
  return Attribute(tensor, kData);
}

std::optional<TensorView> PlainMemory(py::handle gradient) {
  if (gradient.is_none() || RequiresGrad(gradient)) return std::nullopt;
  TensorView memory;
  if (!ReadTensor(gradient, memory) || !IsFloatingPoint(memory.dtype)) return std::nullopt;
  return memory;
}

AddressRange AddressesOf(py::handle tensor) {
  if (tensor.is_none()) return {};
  if (TensorView memory; ReadTensor(tensor, memory)) {
    const auto begin = reinterpret_cast<std::uintptr_t>(memory.data);
    return {begin, begin + memory.nbytes()};
  }
  if (py::str(tensor.attr("layout")).cast<std::string>() != "torch.strided") return {};
  const auto begin = tensor.attr("data_ptr")().cast<std::uintptr_t>();
  if (begin == 0) return {};
  return {begin, begin + tensor.attr("nbytes").cast<std::uintptr_t>()};
}

}  // namespace hora::bindings
