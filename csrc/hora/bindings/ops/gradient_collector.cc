#include "hora/bindings/ops/gradient_collector.h"

#include <algorithm>
#include <cstring>
#include <optional>
#include <utility>

#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/tensor/torch_callbacks.h"
#include "hora/collectives/shm/nontemporal_copy.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Attribute lookups with an interned name skip hashing.
PyObject* Name(const char* text) { return PyUnicode_InternFromString(text); }

py::object Attribute(py::handle object, PyObject* name) {
  return StealOrRaise(PyObject_GetAttr(object.ptr(), name));
}

py::object GradientOf(py::handle parameter) {
  static PyObject* const kGrad = Name("grad");
  return Attribute(parameter, kGrad);
}

void SetGradient(py::handle parameter, py::handle gradient) {
  static PyObject* const kGrad = Name("grad");
  if (PyObject_SetAttr(parameter.ptr(), kGrad, gradient.ptr()) != 0) throw py::error_already_set();
}

long VersionOf(py::handle gradient) {
  static PyObject* const kVersion = Name("_version");
  return PyLong_AsLong(Attribute(gradient, kVersion).ptr());
}

bool RequiresGrad(py::handle tensor) {
  static PyObject* const kRequiresGrad = Name("requires_grad");
  return Attribute(tensor, kRequiresGrad).ptr() != Py_False;
}

bool SharesStorage(py::handle first, py::handle second) {
  if (first.attr("is_sparse").cast<bool>() || second.attr("is_sparse").cast<bool>()) return false;
  return first.attr("untyped_storage")().is(second.attr("untyped_storage")());
}

// Returns the gradient's memory, or nullopt if it cannot be reduced in place without Python.
std::optional<TensorView> DirectMemory(py::handle gradient) {
  if (RequiresGrad(gradient)) return std::nullopt;
  TensorView memory;
  if (!ReadTensor(gradient, memory) || !IsFloatingPoint(memory.dtype)) return std::nullopt;
  return memory;
}

py::object ExceptionOf(const Status& status) {
  if (status.ok()) return py::none();
  try {
    Raise(status);
  } catch (const py::error_already_set& error) {
    return error.value();
  }
}

}  // namespace

void GradientCollector::Add(py::object parameter, bool direct) {
  Slot& added = slots_.emplace_back();
  added.parameter = std::move(parameter);
  added.passes_left = passes_;
  added.direct = direct;
}

void GradientCollector::Exchange(std::size_t index, py::object parameter) {
  Slot& exchanged = slot(index);
  SetState(exchanged, State::kNotReady);
  exchanged.passes_left = passes_;
  exchanged.handle.reset();
  exchanged.reduction = {};
  SetView(index, py::none());
  exchanged.parameter = std::move(parameter);
}

bool GradientCollector::Holds(py::handle groups) const {
  static PyObject* const kParams = Name("params");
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

void GradientCollector::SetView(std::size_t index, py::object view) {
  Slot& target = slot(index);
  if (target.view) viewed_bytes_ -= target.view_memory.nbytes();
  target.view = {};
  if (view.is_none()) return;
  if (!ReadTensor(view, target.view_memory)) throw py::type_error("a view must be a dense tensor");
  target.view = std::move(view);
  viewed_bytes_ += target.view_memory.nbytes();
  if (target.state != State::kReady || !IsUnmodified(target)) return;
  CopyIntoView(index);
  MarkReady(slot(index));
}

py::object GradientCollector::ViewOf(std::size_t index) const {
  const py::object& view = slots_.at(index).view;
  return view ? view : py::none();
}

void GradientCollector::SetPasses(int passes) {
  passes_ = passes;
  Forget();
}

void GradientCollector::OnGradient(std::size_t index) {
  if (slot(index).passes_left == 0) {
    options_.on_overrun(index);
    return;
  }
  reduced = false;
  if (!on_gradient.is_none()) on_gradient(index);
  if (slot(index).view) CopyIntoView(index);
  Slot& ready = slot(index);  // Python may have added slots meanwhile
  if (accumulates_only || --ready.passes_left > 0) {
    incomplete_ = index;
    RememberOne(ready);
    return;
  }
  incomplete_.reset();
  if (!MarkReady(ready) || !early) return;
  const BucketScope buckets(uses_buckets);
  const bool can_submit = FindSet() && ready.direct;
  if (!can_submit || !SubmitOne(ready, /*will_wait=*/false)) options_.on_ready(index);
  FlushIfLast();
}

bool GradientCollector::MarkReady(Slot& slot) {
  py::object gradient = GradientOf(slot.parameter);
  if (gradient.is_none()) return false;
  RecordGradient(slot, std::move(gradient));
  SetState(slot, State::kReady);
  return true;
}

void GradientCollector::RecordGradient(Slot& slot, py::object gradient) {
  slot.version = VersionOf(gradient);
  slot.gradient = std::move(gradient);
}

// Copies once, while the gradient is still in the cache; autograd then accumulates into the view.
void GradientCollector::CopyIntoView(std::size_t index) {
  Slot& target = slot(index);
  const py::object gradient = GradientOf(target.parameter);
  if (gradient.is(target.view) || gradient.is_none()) return;
  const std::optional<TensorView> memory = DirectMemory(gradient);
  const TensorView& pos = target.view_memory;
  if (!memory || memory->device != pos.device || memory->dtype != pos.dtype ||
      memory->shape != pos.shape) {
    options_.on_foreign(index);
    return;
  }
  // Bypass the cache if the other gradients would evict this one before it is read again.
  if (viewed_bytes_ >= kNonTemporalMinBytes && !early) {
    CopyNonTemporal(pos.data, memory->data, memory->nbytes());
  } else {
    std::memcpy(pos.data, memory->data, memory->nbytes());
  }
  SetGradient(target.parameter, target.view);
}

// Caches the process set until Forget. Returns false if it does not exist.
bool GradientCollector::FindSet() {
  if (set_ != nullptr) return true;
  if (!HasEngine()) return false;
  Result<std::shared_ptr<ProcessSet>> found = CurrentEngine()->Find(options_.op.process_set);
  if (found) set_ = std::move(*found);
  return set_ != nullptr;
}

bool GradientCollector::SubmitOne(Slot& slot, bool will_wait) {
  std::optional<TensorView> memory =
      slot.gradient.is(slot.view) ? slot.view_memory : DirectMemory(slot.gradient);
  if (!memory) return false;
  TensorEntry entry;
  entry.request.name = slot.key;
  entry.request.params = options_.op.params;
  entry.input = *memory;
  entry.output = std::move(*memory);
  Result<Submission> submission =
      SubmitOperation(*set_, std::move(entry),
                      {.options = options_.op, .operand = slot.gradient, .will_wait = will_wait});
  if (!submission) return false;  // Python submits the gradient again and raises the error
  slot.handle.emplace(set_, std::move(submission->handle), slot.gradient, py::none(),
                      std::move(submission->stream_sync));
  SetState(slot, State::kInFlight);
  return true;
}

std::size_t GradientCollector::Submit() {
  const BucketScope buckets(uses_buckets);
  std::size_t in_flight = 0;
  for (Slot& slot : slots_) {
    // The user may have assigned a gradient without a backward pass.
    if (slot.state == State::kNotReady && slot.direct && RequiresGrad(slot.parameter))
      MarkReady(slot);
    if (slot.state == State::kReady) {
      const bool can_submit = slot.direct && FindSet();
      if (!can_submit || !SubmitOne(slot, /*will_wait=*/true)) SetState(slot, State::kNotReady);
    }
    in_flight += slot.state >= State::kInFlight ? 1 : 0;
  }
  if (set_ != nullptr) set_->ReleaseBucket();
  return in_flight;
}

void GradientCollector::Wait() {
  DeviceEvent followed;  // gradients of one fused batch share an event
  for (Slot& slot : slots_) {
    if (!slot.handle) continue;
    WaitUntilDone(*set_, slot.handle->handle());
    followed = slot.handle->FollowOnStream(followed);
  }
}

bool GradientCollector::ReduceAll() {
  Submit();
  const auto is_handled = [](const Slot& slot) {
    return slot.state == State::kInFlight ||
           (slot.state == State::kNotReady && !RequiresGrad(slot.parameter));
  };
  if (!std::ranges::all_of(slots_, is_handled)) return false;
  Wait();
  if (!Failures().empty()) return false;
  MarkReduced();
  Forget();
  return reduced = true;
}

bool GradientCollector::IsUnmodified(const Slot& slot) const {
  if (!GradientOf(slot.parameter).is(slot.gradient)) return false;
  const long version = VersionOf(slot.gradient);
  // The gradients of concatenated parameters are slices of one tensor, and share its version
  // counter. The accumulation of the last one has incremented it.
  const auto explains = [&](const Slot& other) {
    return other.gradient && other.version == version && !other.view &&
           SharesStorage(slot.gradient, other.gradient);
  };
  return version == slot.version || std::ranges::any_of(slots_, explains);
}

std::vector<std::size_t> GradientCollector::Modified() const {
  std::vector<std::size_t> modified;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (slots_[index].gradient && !IsUnmodified(slots_[index])) modified.push_back(index);
  }
  if (incomplete_ && slots_[*incomplete_].state == State::kNotReady &&
      ChangeOf(slots_[*incomplete_]) == Change::kModified) {
    modified.push_back(*incomplete_);
  }
  return modified;
}

void GradientCollector::Remember() {
  for (Slot& slot : slots_) RememberOne(slot);
}

void GradientCollector::RememberOne(Slot& slot) {
  const py::object gradient = GradientOf(slot.parameter);
  slot.remembered = {};
  if (gradient.is_none()) return;
  slot.remembered = {py::weakref(py::handle(gradient)), VersionOf(gradient)};
}

GradientCollector::Change GradientCollector::ChangeOf(const Slot& slot) {
  const py::object gradient = GradientOf(slot.parameter);
  const Remembered& before = slot.remembered;
  if (gradient.is_none()) return before.gradient ? Change::kReplaced : Change::kNone;
  if (!before.gradient || !before.gradient().is(gradient)) return Change::kReplaced;
  return VersionOf(gradient) == before.version ? Change::kNone : Change::kModified;
}

std::vector<std::pair<std::size_t, bool>> GradientCollector::Changes() const {
  std::vector<std::pair<std::size_t, bool>> changes;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const Change change = ChangeOf(slots_[index]);
    if (change != Change::kNone) changes.emplace_back(index, change == Change::kReplaced);
  }
  return changes;
}

std::vector<std::size_t> GradientCollector::Frozen() const {
  std::vector<std::size_t> frozen;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (!RequiresGrad(slots_[index].parameter)) frozen.push_back(index);
  }
  return frozen;
}

py::list GradientCollector::Failures() const {
  py::list failures;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    const Slot& slot = slots_[index];
    if (slot.state != State::kInFlight) continue;
    const Status& status = slot.handle->handle().status();
    if (!status.ok() || !IsUnmodified(slot)) {
      failures.append(py::make_tuple(index, ExceptionOf(status)));
    }
  }
  return failures;
}

void GradientCollector::MarkReduced() const {
  py::list gradients;
  for (const Slot& slot : slots_) {
    if (slot.state == State::kInFlight) gradients.append(slot.gradient);
  }
  MarkChanged(gradients.ptr(), /*is_group=*/true);
}

void GradientCollector::Expect(std::size_t index, py::object gradient, py::object reduction) {
  Slot& external = slot(index);
  RecordGradient(external, std::move(gradient));
  external.reduction = std::move(reduction);
  SetState(external, State::kExternal);
}

// Checks all gradients first, because waiting for one reduction may modify others in its group.
py::list GradientCollector::Reclaim(const std::optional<std::vector<std::size_t>>& indices) {
  py::list reclaimed;
  const std::size_t count = indices ? indices->size() : slots_.size();
  std::vector<Slot*> externals;
  for (std::size_t pos = 0; pos < count; ++pos) {
    const std::size_t index = indices ? (*indices)[pos] : pos;
    Slot& external = slot(index);
    if (!external.reduction) continue;
    reclaimed.append(py::make_tuple(index, IsUnmodified(external), external.reduction));
    externals.push_back(&external);
  }
  for (Slot* external : externals) external->gradient = external->reduction = {};
  return reclaimed;
}

bool GradientCollector::IsInFlight(std::size_t index) const {
  return slots_.at(index).state >= State::kInFlight;
}

void GradientCollector::Forget() {
  last_pending_ = pending_;
  for (Slot& slot : slots_) {
    slot.passes_left = passes_;
    slot.handle.reset();
    slot.reduction = {};
    slot.gradient = {};
    slot.state = State::kNotReady;
  }
  pending_ = 0;
  incomplete_.reset();
  set_.reset();
}

void GradientCollector::ResetUnsubmitted() {
  for (Slot& slot : slots_) {
    if (slot.state >= State::kInFlight) continue;
    slot.passes_left = passes_;
    SetState(slot, State::kNotReady);
  }
}

void GradientCollector::SetState(Slot& slot, State state) {
  pending_ -= slot.state != State::kNotReady ? 1 : 0;
  pending_ += state != State::kNotReady ? 1 : 0;
  slot.state = state;
  if (state == State::kNotReady) slot.gradient = {};
}

// Guesses that the backward pass is over once it has produced as many gradients as in the previous
// step. Then releases the open bucket and skips the batching delay. A wrong guess splits a batch.
void GradientCollector::FlushIfLast() {
  if (pending_ != last_pending_ || set_ == nullptr) return;
  set_->ReleaseBucket();
  set_->Flush();
}

}  // namespace hora::bindings
