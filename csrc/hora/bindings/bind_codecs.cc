// Bindings for the Codec enum, and for encoding and decoding a tensor with a codec.
#include <pybind11/pybind11.h>

#include <cstddef>
#include <span>
#include <string>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/kernels/codec/encoded_tensor.h"
#include "hora/tensor/compression.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::size_t EncodedSize(const py::object& codec, std::size_t count) {
  return EncodedTensorBytes(CompressionOf(codec), count);
}

void Encode(const py::object& codec, const py::object& values, const py::object& to) {
  const Compression compression = CompressionOf(codec);
  const std::span<float> floats = FloatsOf(values);
  const std::span<std::byte> bytes = HostBytesOf(to, DType::kUInt8);
  if (bytes.size() != EncodedTensorBytes(compression, floats.size())) {
    throw py::value_error("encode: the output size does not match the encoded size of the values");
  }
  const GilRelease release;
  EncodeTensor(compression, floats, {}, bytes.data());
}

void Decode(const py::object& codec, const py::object& from, const py::object& values) {
  const Compression compression = CompressionOf(codec);
  const std::span<const std::byte> bytes = HostBytesOf(from, DType::kUInt8);
  const std::span<float> floats = FloatsOf(values);
  const bool ok = WithoutGil([&] { return DecodeTensor(compression, bytes, floats); });
  if (!ok) throw py::value_error("decode: invalid message for this codec and element count");
}

}  // namespace

void BindCodecs(py::module_& module) {
  py::enum_<Codec> codecs(module, "Codec");
  for (int number = 0; number < kCodecCount; ++number) {
    const auto codec = static_cast<Codec>(number);
    codecs.value(std::string(TraitsOf(codec).name).c_str(), codec);
  }
  module.def("encoded_bytes", &EncodedSize, py::arg("codec"), py::arg("count"));
  module.def("encode", &Encode, py::arg("codec"), py::arg("values"), py::arg("to"));
  module.def("decode", &Decode, py::arg("codec"), py::arg("message"), py::arg("values"));
}

}  // namespace hora::bindings
