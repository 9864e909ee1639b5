#include "hora/bindings/gradients/gradient_records.h"

#include <algorithm>

#include "hora/bindings/gradients/gradient_access.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

bool SharesStorage(py::handle first, py::handle second) {
  if (IsSparse(first) || IsSparse(second)) return false;
  return first.attr("untyped_storage")().is(second.attr("untyped_storage")());
}

}  // namespace

void GradientRecords::SetParameter(std::size_t index, py::object parameter) {
  if (index == slots_.size()) slots_.emplace_back();
  slots_.at(index).parameter = std::move(parameter);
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

std::vector<std::size_t> GradientRecords::Frozen() const {
  std::vector<std::size_t> frozen;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (!RequiresGrad(slots_[index].parameter)) frozen.push_back(index);
  }
  return frozen;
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

void GradientRecords::RememberOne(Slot& slot) {
  const py::object gradient = GradientOf(slot.parameter);
  slot.remembered = {};
  if (gradient.is_none()) return;
  slot.remembered = {py::weakref(py::handle(gradient)), VersionOf(gradient)};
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
