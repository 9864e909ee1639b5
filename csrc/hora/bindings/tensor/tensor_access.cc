#include "hora/bindings/tensor/tensor_access.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <array>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::optional<DType> ToDType(dlpack::DataType type) {
  struct Row {
    std::uint8_t code;
    std::uint8_t bits;
    DType dtype;
  };
  static constexpr auto kRows = std::to_array<Row>({
      {dlpack::kUInt, 8, DType::kUInt8},
      {dlpack::kInt, 8, DType::kInt8},
      {dlpack::kUInt, 16, DType::kUInt16},
      {dlpack::kInt, 16, DType::kInt16},
      {dlpack::kUInt, 32, DType::kUInt32},
      {dlpack::kInt, 32, DType::kInt32},
      {dlpack::kUInt, 64, DType::kUInt64},
      {dlpack::kInt, 64, DType::kInt64},
      {dlpack::kFloat, 16, DType::kFloat16},
      {dlpack::kBFloat, 16, DType::kBFloat16},
      {dlpack::kFloat, 32, DType::kFloat32},
      {dlpack::kFloat, 64, DType::kFloat64},
      {dlpack::kBool, 8, DType::kBool},
      {dlpack::kComplex, 64, DType::kComplex64},
      {dlpack::kComplex, 128, DType::kComplex128},
      {dlpack::kFloat8E4M3FN, 8, DType::kFloat8E4M3FN},
      {dlpack::kFloat8E4M3FNUZ, 8, DType::kFloat8E4M3FNUZ},
      {dlpack::kFloat8E5M2, 8, DType::kFloat8E5M2},
      {dlpack::kFloat8E5M2FNUZ, 8, DType::kFloat8E5M2FNUZ},
      {dlpack::kFloat8E8M0FNU, 8, DType::kFloat8E8M0FNU},
      {dlpack::kComplex, 32, DType::kComplex32},
  });
  static_assert(kRows.size() == kDTypeCount, "every DType needs a row");
  for (const Row& row : kRows) {
    if (row.code == type.code && row.bits == type.bits && type.lanes == 1) return row.dtype;
  }
  return std::nullopt;
}

std::optional<DType> ToDType(std::string_view torch_name) {  // "torch.float32"
  torch_name.remove_prefix(std::min(torch_name.size(), std::string_view("torch.").size()));
  for (int i = 0; i < kDTypeCount; ++i) {
    if (ToString(static_cast<DType>(i)) == torch_name) return static_cast<DType>(i);
  }
  return std::nullopt;
}

bool IsDense(const dlpack::Tensor& tensor) {
  // An empty tensor is dense with any strides; from_numpy() produces unusual ones.
  if (std::count(tensor.shape, tensor.shape + tensor.ndim, 0) != 0) return true;
  std::int64_t expected = 1;
  for (int axis = tensor.ndim; axis-- > 0;) {
    const std::int64_t dim = tensor.shape[axis];
    if (dim != 1 && tensor.strides != nullptr && tensor.strides[axis] != expected) return false;
    expected *= dim;
  }
  return true;
}

// Replaces the shape of a channels-last tensor with that of its memory; see Layouts. Returns false
// for other strides.
bool MoveChannelsLast(const std::int64_t* strides, Shape& shape) {
  const auto rank = static_cast<std::size_t>(shape.rank());
  if (rank != 4 && rank != 5) return false;
  std::array<std::int64_t, 6> dims{};
  std::int64_t expected = 1;
  for (std::size_t position = rank; position-- > 0;) {
    const std::size_t axis = position == rank - 1 ? 1 : position == 0 ? 0 : position + 1;
    dims[position] = shape.dims()[axis];
    if (dims[position] != 1 && strides[axis] != expected) return false;
    expected *= dims[position];
  }
  dims[rank] = 1;
  shape = Shape(std::span(dims.data(), rank + 1));
  return true;
}

bool FromDLPack(const dlpack::Tensor& tensor, Layouts layouts, TensorView& view) {
  const std::optional<DType> dtype = ToDType(tensor.dtype);
  const bool is_on_cpu = tensor.device.type == dlpack::kCpu;
  if (!dtype || !(is_on_cpu || tensor.device.type == dlpack::kCuda)) return false;
  const bool is_row_major = IsDense(tensor);
  if (!is_row_major && layouts == Layouts::kRowMajor) return false;
  view = {.data = static_cast<std::byte*>(tensor.data) + tensor.byte_offset,
          .dtype = *dtype,
          .device = {is_on_cpu ? DeviceType::kCpu : DeviceType::kCuda,
                     static_cast<std::int16_t>(tensor.device.index)},
          .shape = Shape(std::span(tensor.shape, static_cast<std::size_t>(tensor.ndim)))};
  return is_row_major || MoveChannelsLast(tensor.strides, view.shape);
}

bool FromAttributes(py::handle tensor, Layouts layouts, TensorView& view) {
  if (!py::hasattr(tensor, "data_ptr")) return false;
  const std::string dtype_name = py::str(tensor.attr("dtype"));
  const std::optional<DType> dtype = ToDType(std::string_view(dtype_name));
  const std::string layout = py::str(tensor.attr("layout"));
  const std::string device = py::str(tensor.attr("device").attr("type"));
  if (!dtype || layout != "torch.strided" || (device != "cpu" && device != "cuda")) return false;
  const bool is_row_major = tensor.attr("is_contiguous")().cast<bool>();
  if (!is_row_major && layouts == Layouts::kRowMajor) return false;
  const py::object index = tensor.attr("device").attr("index");
  view = {.data = reinterpret_cast<std::byte*>(tensor.attr("data_ptr")().cast<std::uintptr_t>()),
          .dtype = *dtype,
          .device = {device == "cpu" ? DeviceType::kCpu : DeviceType::kCuda,
                     index.is_none() ? std::int16_t{0} : index.cast<std::int16_t>()},
          .shape = Shape(tensor.attr("shape").cast<std::vector<std::int64_t>>())};
  if (is_row_major) return true;
  const auto strides = tensor.attr("stride")().cast<std::vector<std::int64_t>>();
  return MoveChannelsLast(strides.data(), view.shape);
}

// Returns null if the type has no exchange API (older PyTorch) of our major version.
const dlpack::ExchangeApi* FindExchangeApi(py::handle type) {
  const py::object capsule = py::getattr(type, "__dlpack_c_exchange_api__", py::none());
  if (!PyCapsule_IsValid(capsule.ptr(), dlpack::kExchangeCapsule)) return nullptr;
  auto* api = static_cast<const dlpack::ExchangeApi*>(
      PyCapsule_GetPointer(capsule.ptr(), dlpack::kExchangeCapsule));
  while (api != nullptr && api->major != dlpack::kMajorVersion) api = api->previous;
  return api != nullptr && api->tensor_from_object != nullptr ? api : nullptr;
}

// Cached properties of a tensor class.
struct TensorClass {
  PyTypeObject* type = nullptr;
  const dlpack::ExchangeApi* api = nullptr;  // null: read tensors through their attributes
  bool is_pytorch = false;
  bool is_derived = false;  // a subclass of a PyTorch class
};

// The classes that SetTensorTypes has registered.
struct TorchClasses {
  std::vector<PyTypeObject*> types;
  // Cached because looking up a method costs as much as calling it.
  py::object is_neg;
  py::object is_conj;
};

// The state below is guarded by the GIL and never destroyed.
TorchClasses& GetTorchClasses() {
  static auto* classes = new TorchClasses();
  return *classes;
}

// A small cache: most programs use only Tensor and Parameter.
std::array<TensorClass, 4> seen_classes;

const TensorClass& ClassOf(py::handle tensor) {
  PyTypeObject* type = Py_TYPE(tensor.ptr());
  for (const TensorClass& seen : seen_classes) {
    if (seen.type == type) return seen;
  }
  const dlpack::ExchangeApi* api = FindExchangeApi(reinterpret_cast<PyObject*>(type));
  const std::vector<PyTypeObject*>& types = GetTorchClasses().types;
  const bool is_pytorch = std::ranges::find(types, type) != types.end();
  const auto is_base = [&](PyTypeObject* base) { return PyType_IsSubtype(type, base) != 0; };
  const bool is_derived = !is_pytorch && std::ranges::any_of(types, is_base);
  static std::size_t next = 0;
  TensorClass& slot = seen_classes[next++ % seen_classes.size()];
  Py_INCREF(type);
  const TensorClass before = std::exchange(slot, {type, api, is_pytorch, is_derived});
  Py_XDECREF(before.type);
  return slot;
}

bool CallPredicate(py::handle tensor, const py::object& method) {
  return StealOrRaise(PyObject_CallOneArg(method.ptr(), tensor.ptr())).ptr() != Py_False;
}

// Returns false for a view such as x.conj().imag, whose memory holds the negated values. Neither
// DLPack nor the attributes above reveal that.
bool StoresPlainValues(py::handle tensor, DType dtype) {
  if (CallPredicate(tensor, GetTorchClasses().is_neg)) return false;
  const bool is_complex =
      dtype == DType::kComplex32 || dtype == DType::kComplex64 || dtype == DType::kComplex128;
  return !is_complex || !CallPredicate(tensor, GetTorchClasses().is_conj);
}

}  // namespace

void SetTensorTypes(py::handle types) {
  GetTorchClasses().types.clear();
  for (const py::handle type : types) {
    if (!PyType_Check(type.ptr())) throw py::type_error("set_tensor_types() takes only classes");
    GetTorchClasses().types.push_back(reinterpret_cast<PyTypeObject*>(type.inc_ref().ptr()));
  }
  for (TensorClass& seen : seen_classes) Py_XDECREF(std::exchange(seen, {}).type);
  const py::handle first = reinterpret_cast<PyObject*>(GetTorchClasses().types.at(0));
  GetTorchClasses().is_neg = first.attr("is_neg");
  GetTorchClasses().is_conj = first.attr("is_conj");
}

bool ReadTensor(py::handle tensor, TensorView& view, Layouts layouts, bool is_new) try {
  const TensorClass known = ClassOf(tensor);
  if (known.is_derived) return false;
  if (known.api == nullptr) {
    if (!FromAttributes(tensor, layouts, view)) return false;
  } else {
    dlpack::Tensor memory{};
    if (known.api->tensor_from_object(tensor.ptr(), &memory) != 0) {
      PyErr_Clear();  // sparse, quantized, meta, ...
      return false;
    }
    if (!FromDLPack(memory, layouts, view)) return false;
  }
  if (view.data == nullptr && view.nbytes() != 0) return false;  // a wrapper without storage
  return is_new || !known.is_pytorch || StoresPlainValues(tensor, view.dtype);
} catch (const py::error_already_set&) {
  return false;  // even is_contiguous() raises for a sparse layout
} catch (const py::cast_error&) {
  return false;
}

std::optional<dlpack::Tensor> DescribeTensor(py::handle tensor) {
  const dlpack::ExchangeApi* api = ClassOf(tensor).api;
  dlpack::Tensor description{};
  if (api != nullptr && api->tensor_from_object(tensor.ptr(), &description) == 0)
    return description;
  PyErr_Clear();
  return std::nullopt;
}

StreamQuery StreamQueryOf(py::handle tensor) {
  const dlpack::ExchangeApi* api = ClassOf(tensor).api;
  return api == nullptr ? nullptr : api->current_work_stream;
}

StreamQuery StreamQueryOfPyTorch() {
  if (GetTorchClasses().types.empty()) return nullptr;
  const dlpack::ExchangeApi* api =
      FindExchangeApi(reinterpret_cast<PyObject*>(GetTorchClasses().types.front()));
  return api == nullptr ? nullptr : api->current_work_stream;
}

std::span<std::byte> HostBytesOf(py::handle tensor, DType dtype) {
  TensorView view;
  if (!ReadTensor(tensor, view) || view.device.type != DeviceType::kCpu || view.dtype != dtype) {
    throw py::type_error(fmt::format("expected a dense CPU tensor of {}", ToString(dtype)));
  }
  return view.bytes();
}

std::span<float> FloatsOf(py::handle tensor) {
  const std::span<std::byte> bytes = HostBytesOf(tensor, DType::kFloat32);
  return {reinterpret_cast<float*>(bytes.data()), bytes.size() / sizeof(float)};
}

}  // namespace hora::bindings
