#include "hora/bindings/gradients/gradient_access.h"

#include <string>

#include "hora/bindings/python/exceptions.h"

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

std::int64_t ElementCountOf(py::handle tensor) {
  static PyObject* const kNumel = Name("numel");
  return StealOrRaise(PyObject_CallMethodNoArgs(tensor.ptr(), kNumel)).cast<std::int64_t>();
}

bool RequiresGrad(py::handle tensor) {
  static PyObject* const kRequiresGrad = Name("requires_grad");
  return Attribute(tensor, kRequiresGrad).ptr() != Py_False;
}

bool IsSparse(py::handle tensor) {
  static PyObject* const kIsSparse = Name("is_sparse");
  return Attribute(tensor, kIsSparse).ptr() != Py_False;
}

bool IsOnCpu(py::handle tensor) {
  static PyObject* const kIsCpu = Name("is_cpu");
  return Attribute(tensor, kIsCpu).ptr() != Py_False;
}

bool IsOnGpu(py::handle tensor) {
  static PyObject* const kIsCuda = Name("is_cuda");
  return Attribute(tensor, kIsCuda).ptr() != Py_False;
}

bool HasAliases(py::handle tensor, const GradientQueries& queries) {
  static PyObject* const kUntypedStorage = Name("untyped_storage");
  static PyObject* const kAddress = Name("_cdata");
  // This object holds one reference, and the tensor another.
  const py::object storage = StealOrRaise(PyObject_CallMethodNoArgs(tensor.ptr(), kUntypedStorage));
  const py::object address = Attribute(storage, kAddress);
  return StealOrRaise(PyObject_CallOneArg(queries.use_count.ptr(), address.ptr())).cast<long>() > 2;
}

py::object GradientDTypeOf(py::handle parameter) {
  static PyObject* const kGradDType = Name("grad_dtype");
  static PyObject* const kDType = Name("dtype");
  py::object declared = py::getattr(parameter, kGradDType, py::none());
  return declared.is_none() ? Attribute(parameter, kDType) : declared;
}

bool HasSingleHook(py::handle parameter) {
  static PyObject* const kHooks = Name("_post_accumulate_grad_hooks");
  const py::object hooks = Attribute(parameter, kHooks);
  return PyDict_Check(hooks.ptr()) && PyDict_Size(hooks.ptr()) == 1;
}

py::object AliasOf(py::handle tensor) {
  static PyObject* const kData = Name("data");
  return Attribute(tensor, kData);
}

std::optional<TensorView> PlainMemory(py::handle gradient, Layouts layouts) {
  if (gradient.is_none() || RequiresGrad(gradient)) return std::nullopt;
  TensorView memory;
  if (!ReadTensor(gradient, memory, layouts) || !IsFloatingPoint(memory.dtype)) return std::nullopt;
  return memory;
}

AddressRange AddressesOf(py::handle tensor) {
  if (tensor.is_none()) return {};
  if (TensorView memory; ReadTensor(tensor, memory, Layouts::kRowMajorOrChannelsLast)) {
    const auto begin = reinterpret_cast<std::uintptr_t>(memory.data);
    return {begin, begin + memory.nbytes()};
  }
  if (py::str(tensor.attr("layout")).cast<std::string>() != "torch.strided") return {};
  const auto begin = tensor.attr("data_ptr")().cast<std::uintptr_t>();
  if (begin == 0) return {};
  return {begin, begin + tensor.attr("nbytes").cast<std::uintptr_t>()};
}

}  // namespace hora::bindings
