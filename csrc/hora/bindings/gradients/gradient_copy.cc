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

// A block stays in a core's private cache between its copy and its checksum.
constexpr std::size_t kCopyBlockBytes = 128u << 10;
// Copying a smaller gradient is faster than deferring the copy.
constexpr std::size_t kMinLargeBytes = 64u << 10;
constexpr Layouts kLayouts = Layouts::kRowMajorOrChannelsLast;

std::uint32_t CopyWithChecksum(std::span<const std::byte> from, std::byte* to) {
  std::uint32_t checksum = 0;
  for (std::size_t at = 0; at < from.size(); at += kCopyBlockBytes) {
    const std::size_t count = std::min(from.size() - at, kCopyBlockBytes);
    std::copy_n(from.data() + at, count, to + at);
    checksum = Crc32c({to + at, count}, checksum);
  }
  return checksum;
}

bool AreAlike(const TensorView& first, const TensorView& second) {
  return first.device == second.device && first.dtype == second.dtype &&
         first.shape == second.shape;
}

// Returns true, and fills the views, if both tensors are dense and have the same form and layout.
bool ReadAlike(py::handle first, TensorView& first_view, py::handle second,
               TensorView& second_view) {
  return ReadTensor(first, first_view, kLayouts) && ReadTensor(second, second_view, kLayouts) &&
         AreAlike(first_view, second_view);
}

}  // namespace

std::uint32_t CopyTask::Finish() {
  const MutexLock lock(mutex_);
  if (!checksum_) checksum_ = CopyWithChecksum(from_, to_);
  return *checksum_;
}

py::object GradientCopy::Begin(py::handle gradient, const GradientQueries& queries) {
  Finish();
  if (IsSparse(gradient)) {
    buffer_ = gradient.attr("clone")();
    checksum_ = queries.checksum(gradient).cast<std::uint32_t>();
    return buffer_;
  }
  TensorView from;
  if (!ReadTensor(gradient, from, kLayouts)) {
    if (!Fits(gradient)) buffer_ = gradient.attr("new_empty")(gradient.attr("shape"));
    buffer_.attr("copy_")(gradient);
    checksum_ = queries.checksum(gradient).cast<std::uint32_t>();
    return buffer_;
  }
  TensorView to;
  if (!buffer_ || !ReadTensor(buffer_, to, kLayouts) || !AreAlike(from, to)) {
    buffer_ = gradient.attr("new_empty_strided")(gradient.attr("shape"), gradient.attr("stride")());
    if (!ReadTensor(buffer_, to, kLayouts)) throw py::type_error("a copy must be a dense tensor");
  }
  if (from.nbytes() < kMinLargeBytes) {
    checksum_ = CopyWithChecksum(from.bytes(), to.data);
  } else {
    source_ = AliasOf(gradient);
    task_ = std::make_shared<CopyTask>(from.bytes(), to.data);
  }
  return buffer_;
}

void GradientCopy::Finish() {
  if (task_ == nullptr) return;
  checksum_ = std::exchange(task_, nullptr)->Finish();
  source_ = {};
}

std::function<void()> GradientCopy::Defer(py::handle parameter, const GradientQueries& queries) {
  const std::shared_ptr<CopyTask> task = task_;
  if (task != nullptr && queries.defer_copy(parameter, task).cast<bool>()) {
    return [task] { task->Finish(); };
  }
  Finish();
  return nullptr;
}

bool GradientCopy::Matches(py::handle gradient, const GradientQueries& queries) {
  Finish();
  if (RequiresGrad(gradient)) return false;
  if (TensorView memory, copy; ReadAlike(gradient, memory, buffer_, copy)) {
    return Crc32c(memory.bytes()) == checksum_;
  }
  return Fits(gradient) && queries.checksum(gradient).cast<std::uint32_t>() == checksum_;
}

void GradientCopy::Deliver(py::handle gradient) {
  if (TensorView from, to; ReadAlike(buffer_, from, gradient, to)) {
    std::copy_n(from.data, from.nbytes(), to.data);
  } else {
    AliasOf(gradient).attr("copy_")(buffer_);
  }
}

void GradientCopy::Free() {
  Finish();
  buffer_ = {};
}

bool GradientCopy::Fits(py::handle gradient) const {
  if (!buffer_) return false;
  for (const char* name : {"layout", "device", "dtype", "shape"}) {
    if (!gradient.attr(name).equal(buffer_.attr(name))) return false;
  }
  return true;
}

}  // namespace hora::bindings
