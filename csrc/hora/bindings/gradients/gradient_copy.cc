#include "hora/bindings/gradients/gradient_copy.h"

#include <algorithm>
#include <cstddef>
#include <span>
#include <utility>

#include "hora/bindings/tensor/tensor_access.h"
#include "hora/kernels/crc32c.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// A block stays in a core's private cache between its checksum and its copy.
constexpr std::size_t kCopyBlockBytes = 128u << 10;
// A smaller gradient is copied faster than PyTorch can check and exchange its storage.
constexpr std::size_t kMinExchangeBytes = 64u << 10;

std::uint32_t CopyWithChecksum(std::span<const std::byte> from, std::byte* to) {
  std::uint32_t checksum = 0;
  while (!from.empty()) {
    const std::span<const std::byte> block = from.first(std::min(from.size(), kCopyBlockBytes));
    checksum = Crc32c(block, checksum);
    to = std::copy(block.begin(), block.end(), to);
    from = from.subspan(block.size());
  }
  return checksum;
}

// Returns true, and fills the views, if both tensors are row-major and have the same form.
bool ReadAlike(py::handle first, TensorView& first_view, py::handle second,
               TensorView& second_view) {
  return ReadTensor(first, first_view) && ReadTensor(second, second_view) &&
         first_view.device == second_view.device && first_view.dtype == second_view.dtype &&
         first_view.shape == second_view.shape;
}

}  // namespace

py::object GradientCopy::Take(py::handle gradient, const GradientQueries& queries) {
  if (IsSparse(gradient)) {
    buffer_ = gradient.attr("clone")();
    checksum_ = queries.checksum(gradient).cast<std::uint32_t>();
    return buffer_;
  }
  if (!Fits(gradient)) buffer_ = gradient.attr("new_empty")(gradient.attr("shape"));
  if (TensorView from, to; ReadAlike(gradient, from, buffer_, to)) {
    checksum_ = CopyWithChecksum(from.bytes(), to.data);
  } else {
    buffer_.attr("copy_")(gradient);
    checksum_ = queries.checksum(gradient).cast<std::uint32_t>();
  }
  return buffer_;
}

bool GradientCopy::Matches(py::handle gradient, const GradientQueries& queries) const {
  if (RequiresGrad(gradient)) return false;
  if (TensorView memory, copy; ReadAlike(gradient, memory, buffer_, copy)) {
    return Crc32c(memory.bytes()) == checksum_;
  }
  return Fits(gradient) && queries.checksum(gradient).cast<std::uint32_t>() == checksum_;
}

void GradientCopy::Deliver(py::handle gradient, const GradientQueries& queries) {
  TensorView from;
  TensorView to;
  if (!ReadAlike(buffer_, from, gradient, to)) {
    AliasOf(gradient).attr("copy_")(buffer_);
  } else if (to.nbytes() >= kMinExchangeBytes &&
             queries.can_exchange(gradient, buffer_).cast<bool>()) {
    gradient.attr("data") = std::exchange(buffer_, AliasOf(gradient));
  } else {
    std::copy_n(from.data, from.nbytes(), to.data);
  }
}

bool GradientCopy::Fits(py::handle gradient) const {
  if (!buffer_) return false;
  if (TensorView memory, copy; ReadAlike(gradient, memory, buffer_, copy)) return true;
  for (const char* name : {"layout", "device", "dtype", "shape"}) {
    if (!gradient.attr(name).equal(buffer_.attr(name))) return false;
  }
  return true;
}

}  // namespace hora::bindings
