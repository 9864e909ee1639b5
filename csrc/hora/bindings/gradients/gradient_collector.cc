#include "hora/bindings/gradients/gradient_collector.h"

#include <cstring>
#include <optional>

#include "hora/bindings/gradients/gradient_access.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/collectives/shm/nontemporal_copy.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Holds a threading.RLock for its scope. A thread that waits for the lock releases the GIL.
class PythonLockGuard {
 public:
  explicit PythonLockGuard(py::handle lock) : lock_(lock) {
    static PyObject* const kAcquire = PyUnicode_InternFromString("acquire");
    StealOrRaise(PyObject_CallMethodNoArgs(lock_.ptr(), kAcquire));
  }
  ~PythonLockGuard() {
    static PyObject* const kRelease = PyUnicode_InternFromString("release");
    Py_XDECREF(PyObject_CallMethodNoArgs(lock_.ptr(), kRelease));  // cannot fail for the owner
  }
  PythonLockGuard(const PythonLockGuard&) = delete;
  PythonLockGuard& operator=(const PythonLockGuard&) = delete;

 private:
  const py::handle lock_;
};

}  // namespace

GradientCollector::GradientCollector(std::shared_ptr<GradientRecords> records,
                                     std::shared_ptr<GradientSender> sender,
                                     CollectorCallbacks callbacks)
    : records_(std::move(records)),
      sender_(std::move(sender)),
      callbacks_(std::move(callbacks)),
      lock_(py::module_::import("threading").attr("RLock")()) {}

void GradientCollector::SetParameter(std::size_t index, py::object parameter) {
  records_->SetParameter(index, std::move(parameter));
  slots_.resize(records_->size());
  Slot& slot = slots_.at(index);
  if (slot.view) viewed_bytes_ -= slot.view_memory.nbytes();
  slot = {};
}

void GradientCollector::SetView(std::size_t index, py::object view) {
  TensorView memory;
  if (!ReadTensor(view, memory)) throw py::type_error("a view must be a dense tensor");
  Slot& slot = slots_.at(index);
  if (slot.view) viewed_bytes_ -= slot.view_memory.nbytes();
  viewed_bytes_ += memory.nbytes();
  slot.view = std::move(view);
  slot.view_memory = std::move(memory);
  if (PassesLeft(index) == 0 && !sender_->IsSent(index)) MoveIntoView(index);
}

void GradientCollector::OpenPass(bool may_send) {
  is_pass_open_ = true;
  may_pass_send_ = may_send;
}

std::vector<std::size_t> GradientCollector::ClosePass() {
  is_pass_open_ = may_pass_send_ = false;
  for (const std::size_t index : in_pass_) slots_[index].is_in_pass = false;
  return std::exchange(in_pass_, {});
}

void GradientCollector::OnGradient(std::size_t index) {
  const PythonLockGuard guard(lock_);
  if (callbacks_.on_unknown_pass.is_none()) {
    Count(index, settings_.counts_passes, /*may_begin_pass=*/true);
    return;
  }
  if (!is_pass_open_) callbacks_.on_unknown_pass();
  if (std::exchange(slots_.at(index).is_in_pass, true)) return;
  in_pass_.push_back(index);
  Count(index, settings_.counts_passes && MaySend(index), /*may_begin_pass=*/in_pass_.size() == 1);
}

bool GradientCollector::MaySend(std::size_t index) const {
  if (!may_pass_send_) return false;
  const py::object& parameter = records_->parameter(index);
  const py::object gradient = GradientOf(parameter);
  if (gradient.is_none() || IsSparse(gradient) || RequiresGrad(gradient)) return false;
  return HasSingleHook(parameter) || callbacks_.is_last_hook(index).ptr() == Py_True;
}

void GradientCollector::Count(std::size_t index, bool counts_pass, bool may_begin_pass) {
  if (!std::exchange(has_pass_, true)) callbacks_.on_first_pass(index);
  const bool was_ready = PassesLeft(index) == 0;
  if (was_ready) callbacks_.on_further_pass(index);
  if (may_begin_pass && !settings_.on_every_pass.is_none()) settings_.on_every_pass(index);
  if (!settings_.on_gradient.is_none()) settings_.on_gradient(index);
  Slot& slot = slots_.at(index);
  const bool is_in_view = slot.view && MoveIntoView(index);
  if (was_ready) {
    records_->RecordFurtherPass(index);
    return;
  }
  if (counts_pass) ++slot.passes;
  py::object gradient = GradientOf(records_->parameter(index));
  if (PassesLeft(index) > 0 || gradient.is_none()) {
    records_->RecordIncomplete(index);
    return;
  }
  records_->RecordReady(index, std::move(gradient), is_in_view);
  ready_order_.push_back(index);
  if (ready_order_.size() == 1) callbacks_.on_first_ready();
  if (sender_->overlap(index) == Overlap::kNone) return;
  const SpeculativeScope speculation(sender_->overlap(index) == Overlap::kCopy);
  if (!sender_->SendFromHook(index)) callbacks_.on_ready(index);
  // The backward pass is probably over once it has produced as many gradients as the previous one.
  // A wrong guess only splits a batch.
  if (ready_order_.size() == last_ready_) sender_->Flush();
}

void GradientCollector::Reset() {
  const PythonLockGuard guard(lock_);  // after an error, backward() may return before a hook does
  for (Slot& slot : slots_) slot.passes = 0;
  if (!ready_order_.empty()) last_ready_ = ready_order_.size();
  ready_order_.clear();
  has_pass_ = false;
  sender_->Reset();
  records_->Reset();
}

// Copies once, while the gradient is still in the cache; autograd then accumulates into the view.
// Returns true if the gradient is in the view afterward.
bool GradientCollector::MoveIntoView(std::size_t index) {
  const Slot& slot = slots_.at(index);
  const py::object& parameter = records_->parameter(index);
  const py::object gradient = GradientOf(parameter);
  const std::optional<TensorView> memory = PlainMemory(gradient, Layouts::kRowMajorOrChannelsLast);
  const TensorView& view = slot.view_memory;
  const bool is_same_type = memory && memory->device == view.device && memory->dtype == view.dtype;
  if (!is_same_type || memory->shape != view.shape) {
    if (is_same_type && gradient.attr("shape").equal(slot.view.attr("shape"))) {  // channels-last
      SetGradient(parameter, slot.view.attr("detach")().attr("copy_")(gradient));
      return true;
    }
    callbacks_.on_foreign(index);
    return AddressesOf(GradientOf(parameter)) == AddressesOf(slot.view);
  }
  if (memory->data == view.data) return true;
  // Bypass the cache if the other gradients would evict this one before it is read again.
  if (viewed_bytes_ >= kNonTemporalMinBytes && sender_->overlap(index) == Overlap::kNone) {
    CopyNonTemporal(view.data, memory->data, memory->nbytes());
  } else {
    std::memcpy(view.data, memory->data, memory->nbytes());
  }
  // The script gets another tensor, because it may rebind the gradient's `.data`.
  SetGradient(parameter, slot.view.attr("detach")());
  return true;
}

}  // namespace hora::bindings
