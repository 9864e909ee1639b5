#include <pybind11/pybind11.h>

#include <cstddef>
#include <span>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/without_gil.h"
#include "hora/kernels/codec/encoded_tensor.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::size_t CodedBytesOf(const py::object& codec, std::size_t count) {
  return EncodedTensorBytes(CompressionOf(codec), count);
}

void Encode(const py::object& codec, const py::object& values, const py::object& to) {
  const Compression how = CompressionOf(codec);
  const std::span<float> numbers = FloatsOf(values);
  const std::span<std::byte> bytes = HostBytesOf(to, DType::kUInt8);
  if (bytes.size() != EncodedTensorBytes(how, numbers.size())) {
    throw py::value_error("the codec makes another number of bytes of these values");
  }
  const GilRelease release;
  EncodeTensor(how, numbers, {}, bytes.data());
}

void Decode(const py::object& codec, const py::object& from, const py::object& values) {
  const Compression how = CompressionOf(codec);
  const std::span<const std::byte> bytes = HostBytesOf(from, DType::kUInt8);
  const std::span<float> numbers = FloatsOf(values);
  const bool is_done = [&] {
    const GilRelease release;
    return DecodeTensor(how, bytes, numbers);
  }();
  if (!is_done) throw py::value_error("the codec makes no such bytes of so many values");
}

}  // namespace

void BindCodecs(py::module_& module) {
  module.def("coded_bytes", &CodedBytesOf, py::arg("codec"), py::arg("count"));
  module.def("encode", &Encode, py::arg("codec"), py::arg("values"), py::arg("to"));
  module.def("decode", &Decode, py::arg("codec"), py::arg("message"), py::arg("values"));
}

}  // namespace hora::bindings
