#include "hora/bindings/gradients/gradient_records.h"

#include <algorithm>
#include <atomic>
#include <span>
#include <string_view>

#include "hora/bindings/gradients/gradient_access.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/kernels/crc32c.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

bool SharesStorage(py::handle first, py::handle second) {
  if (IsSparse(first) || IsSparse(second)) return false;
  return first.attr("untyped_storage")().is(second.attr("untyped_storage")());
}

// Returns the CRC-32C that a gradient of another layout would have in row-major order.
std::uint32_t ChecksumOfOtherLayout(py::handle gradient, const py::object& of_gradient) {
  TensorView memory;
  if (ReadTensor(gradient, memory, Layouts::kRowMajorOrChannelsLast)) {
    const py::object copy = gradient.attr("contiguous")();
    if (ReadTensor(copy, memory)) return Crc32c(memory.bytes());
  }
  return of_gradient(gradient).cast<std::uint32_t>();
}

// An odd factor preserves every difference of the values.
std::uint32_t TermOf(std::uint32_t values, std::uint32_t name) { return (values + 1) * (name | 1); }

struct RowMajorGradient {
  py::object owner;
  std::span<const std::byte> bytes;
  std::uint32_t name = 0;  // the CRC-32C of its name
};

// Each thread takes whole gradients, so the sum does not depend on the number of threads.
std::uint32_t SumOfTerms(const std::vector<RowMajorGradient>& gradients, ThreadPool* threads) {
  constexpr std::size_t kMinBytesPerThread = 1u << 20;  // less ends before a helper has woken
  std::size_t bytes = 0;
  for (const RowMajorGradient& gradient : gradients) bytes += gradient.bytes.size();
  std::atomic<std::size_t> next{0};
  std::atomic<std::uint32_t> sum{0};
  const auto add_terms = [&](int /*thread*/) {
    for (std::size_t index = next++; index < gradients.size(); index = next++) {
      sum += TermOf(Crc32c(gradients[index].bytes), gradients[index].name);
    }
  };
  const auto available = static_cast<std::size_t>(threads == nullptr ? 1 : threads->size());
  const std::size_t count = std::min({available, bytes / kMinBytesPerThread, gradients.size()});
  if (count > 1) {
    threads->Run(static_cast<int>(count), add_terms);
  } else {
    add_terms(0);
  }
  return sum;
}

}  // namespace

void GradientRecords::SetParameter(std::size_t index, py::object parameter) {
  if (index == slots_.size()) slots_.emplace_back();
  slots_.at(index).parameter = std::move(parameter);
  ++slots_[index].revision;
  Release(index);
}

bool GradientRecords::Holds(py::handle groups) const {
  static PyObject* const kParams = PyUnicode_InternFromString("params");
  if (!PyList_CheckExact(groups.ptr())) return false;
  auto next = slots_.begin();
  for (const py::handle group : py::reinterpret_borrow<py::list>(groups)) {
    PyObject* all = PyDict_CheckExact(group.ptr()) ? PyDict_GetItem(group.ptr(), kParams) : nullptr;
    if (all == nullptr || !PyList_CheckExact(all)) return false;
    for (const py::handle parameter : py::reinterpret_borrow<py::list>(all)) {
      if (next == slots_.end() || !parameter.is(next++->parameter)) return false;
    }
  }
  return next == slots_.end();
}

GradientRecords::Indices GradientRecords::Present() const {
  Indices present;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (!GradientOf(slots_[index].parameter).is_none()) present.push_back(index);
  }
  return present;
}

GradientCounts GradientRecords::Count() const {
  GradientCounts counts;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const py::object gradient = GradientOf(slots_[index].parameter);
    const bool is_present = !gradient.is_none();
    if (is_present && IsSparse(gradient)) ++counts.sparse;
    if (!RequiresGrad(slots_[index].parameter)) {
      counts.frozen.push_back(index);
      if (is_present) ++counts.of_frozen;
    } else if (!is_present) {
      ++counts.missing;
    }
  }
  return counts;
}

py::bytes GradientRecords::GpuSignature(const Indices& omitted, const py::type& lazy) const {
  std::vector<std::uint64_t> signature;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const py::object& parameter = slots_[index].parameter;
    if (!IsOnGpu(parameter) || std::ranges::binary_search(omitted, index)) continue;
    const bool requires_grad = RequiresGrad(parameter);
    if (!requires_grad && GradientOf(parameter).is_none()) continue;
    if (PyObject_TypeCheck(parameter.ptr(), reinterpret_cast<PyTypeObject*>(lazy.ptr()))) continue;
    // Each dtype is one object, which is never freed.
    const auto dtype = reinterpret_cast<std::uintptr_t>(GradientDTypeOf(parameter).ptr());
    const auto size = static_cast<std::uint64_t>(ElementCountOf(parameter));
    signature.insert(signature.end(),
                     {index, slots_[index].revision, requires_grad ? 1u : 0u, dtype, size});
  }
  return {reinterpret_cast<const char*>(signature.data()), std::span(signature).size_bytes()};
}

std::pair<std::uint32_t, GradientRecords::Indices> GradientRecords::Checksum(
    const py::list& names, const py::object& of_gradient, ThreadPool* threads) const {
  std::uint32_t sum = 0;
  Indices elsewhere;
  std::vector<RowMajorGradient> row_major;
  row_major.reserve(slots_.size());
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const py::object gradient = GradientOf(slots_[index].parameter);
    if (gradient.is_none()) continue;
    if (!IsOnCpu(gradient)) {
      elsewhere.push_back(index);
      continue;
    }
    const auto text = names[index].cast<std::string_view>();
    const std::uint32_t name = Crc32c(std::as_bytes(std::span(text)));
    if (TensorView memory; ReadTensor(gradient, memory)) {
      row_major.push_back({gradient, memory.bytes(), name});
    } else {
      sum += TermOf(ChecksumOfOtherLayout(gradient, of_gradient), name);
    }
  }
  return {sum + SumOfTerms(row_major, threads), std::move(elsewhere)};
}

void GradientRecords::RecordIncomplete(std::size_t index) {
  RememberOne(slots_.at(index));
  incomplete_ = index;
}

void GradientRecords::RecordReady(std::size_t index, py::object gradient, bool is_in_view) {
  Slot& slot = slots_.at(index);
  slot.ready.version = VersionOf(gradient);
  slot.ready.gradient = std::move(gradient);
  slot.is_in_view = is_in_view;
  slot.further_passes = further_passes_;
  incomplete_.reset();
}

void GradientRecords::RecordFurtherPass(std::size_t index) {
  ++further_passes_;
  Release(index);
  RecordIncomplete(index);
}

bool GradientRecords::IsUnmodified(std::size_t index) const {
  const Slot& slot = slots_.at(index);
  if (!GradientOf(slot.parameter).is(slot.ready.gradient)) return false;
  const long version = VersionOf(slot.ready.gradient);
  // The gradients of concatenated parameters are slices of one tensor, and share its version
  // counter. The accumulation of the last one has incremented it.
  const auto explains = [&](const Slot& other) {
    return other.ready.gradient && other.ready.version == version && !other.is_in_view &&
           SharesStorage(slot.ready.gradient, other.ready.gradient);
  };
  return version == slot.ready.version || std::ranges::any_of(slots_, explains);
}

std::optional<std::size_t> GradientRecords::FindModified() const {
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const Slot& slot = slots_[index];
    const bool is_recent = slot.ready.gradient && slot.further_passes == further_passes_;
    if (is_recent && !IsUnmodified(index)) return index;
  }
  if (incomplete_ && ChangeOf(slots_[*incomplete_]) == Change::kModified) return incomplete_;
  return std::nullopt;
}

void GradientRecords::Release(std::size_t index) {
  Slot& slot = slots_.at(index);
  slot.ready = {};
  slot.is_in_view = false;
}

void GradientRecords::Reset() {
  for (std::size_t index = 0; index < slots_.size(); ++index) Release(index);
  incomplete_.reset();
}

void GradientRecords::Remember() {
  for (Slot& slot : slots_) RememberOne(slot);
}

std::vector<std::pair<std::size_t, bool>> GradientRecords::Changes(
    std::optional<std::size_t> accumulated) const {
  std::vector<std::pair<std::size_t, bool>> changes;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const Change change = ChangeOf(slots_[index], index == accumulated ? 1 : 0);
    if (change != Change::kNone) changes.emplace_back(index, change == Change::kReplaced);
  }
  return changes;
}

GradientRecords::Indices GradientRecords::Assigned(bool includes_modified) const {
  Indices assigned;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const Change change = ChangeOf(slots_[index]);
    const bool counts = includes_modified ? change != Change::kNone : change == Change::kReplaced;
    if (counts && !GradientOf(slots_[index].parameter).is_none()) assigned.push_back(index);
  }
  return assigned;
}

void GradientRecords::Watch(const Indices& indices) {
  watched_.clear();
  for (const std::size_t index : indices) {
    watched_.emplace_back(index, py::weakref(py::handle(GradientOf(parameter(index)))));
  }
}

GradientRecords::Indices GradientRecords::Freed() const {
  Indices freed;
  for (const auto& [index, reference] : watched_) {
    const py::object gradient = GradientOf(parameter(index));
    if (gradient.is_none() || !reference().is(gradient)) freed.push_back(index);
  }
  return freed;
}

void GradientRecords::RememberOne(Slot& slot) {
  const py::object gradient = GradientOf(slot.parameter);
  // Python reuses the old weak reference if the gradient is the same.
  slot.remembered = gradient.is_none()
                        ? Record{}
                        : Record{py::weakref(py::handle(gradient)), VersionOf(gradient)};
}

GradientRecords::Change GradientRecords::ChangeOf(const Slot& slot, long expected_writes) {
  const py::object gradient = GradientOf(slot.parameter);
  const Record& before = slot.remembered;
  if (gradient.is_none()) return before.gradient ? Change::kReplaced : Change::kNone;
  if (!before.gradient || !before.gradient().is(gradient)) return Change::kReplaced;
  const long writes = VersionOf(gradient) - before.version;
  return writes == 0 || writes == expected_writes ? Change::kNone : Change::kModified;
}

}  // namespace hora::bindings
