#include "hora/bindings/c10d/collective_queue.h"

#include <algorithm>
#include <chrono>
#include <ranges>
#include <thread>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/c10d/flight_recorder.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/engine/stall_log.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

// How long a backward pass runs the allreduce of a bucket before it continues.
constexpr Duration kInlineWait = std::chrono::milliseconds(20);
// The GPU wakes no thread when it finishes.
constexpr Duration kGpuPollInterval = std::chrono::microseconds(50);

// Returns true for an error of one call, which starts with the call's name. The group stays usable.
bool IsErrorOfCall(const Status& status) {
  return status.code() == StatusCode::kInvalidArgument || status.code() == StatusCode::kMismatch;
}

Status DescribeFailure(ProcessSet& set, const Status& status, const char* call,
                       std::uint64_t number) {
  if (IsErrorOfCall(status)) return set.calls().Describe(status, number);
  const Status described = set.calls().Describe(status);
  return Error(described, "{} [in {} #{}{}]", described.message(), call, number,
               status.code() == StatusCode::kStalled ? InGroupText(set.labels()) : "");
}

Footprint FootprintOf(const CallPlan& plan) {
  std::vector<Footprint::Range> ranges;
  ranges.reserve(plan.inputs.size() + plan.outputs.size());
  for (const TensorView& view : plan.inputs) {
    ranges.push_back(Footprint::Range::Of(view.bytes(), /*is_written=*/plan.is_in_place));
  }
  for (const TensorView& view : plan.outputs) {
    ranges.push_back(Footprint::Range::Of(view.bytes(), /*is_written=*/true));
  }
  return Footprint(std::move(ranges));
}

[[noreturn]] void RaiseFailure(const Status status) {
  if (status.code() == StatusCode::kStalled) FlightRecorder::Instance().DumpAfterTimeout();
  Raise(status, /*is_c10d_collective=*/true);
}

}  // namespace

std::uint64_t CollectiveQueue::Start(std::shared_ptr<ProcessSet> set, const Method& method,
                                     CallPlan& plan, const py::object& finish) {
  const bool is_inline = plan.is_async && plan.entry.request.params.kind == OpKind::kAllreduce &&
                         plan.entry.input.device.type == DeviceType::kCpu &&
                         runs_inline_().ptr() == Py_True;
  if (!pending_.empty() || !unconfirmed_.empty()) DropCompleted();
  const std::uint64_t number =
      Submit(std::move(set), method, plan, finish, is_inline || !plan.is_async);
  if (is_inline) Advance(number, Now() + kInlineWait);
  if (plan.is_async) return number;
  Wait(number, std::nullopt);
  return 0;
}

std::uint64_t CollectiveQueue::Submit(std::shared_ptr<ProcessSet> set, const Method& method,
                                      CallPlan& plan, const py::object& finish, bool will_wait) {
  const std::uint64_t number = set->calls().Add(method.call);
  plan.entry.request.name = CallSequence::NameOf(number);
  plan.entry.call.number = number;
  plan.options.process_set = group_;
  const Duration timeout = plan.entry.request.timeout;
  const Device device = plan.entry.input.device;
  const bool is_barrier = plan.entry.request.params.kind == OpKind::kBarrier;
  const py::handle operand = plan.inputs.empty() ? plan.output_tensors : plan.input_tensors;
  Result<Submission> submission = Fail(Status());
  try {
    submission =
        SubmitOperation(*set, std::move(plan.entry),
                        {.options = plan.options, .operand = operand, .will_wait = will_wait});
    if (!submission) RaiseFailure(DescribeFailure(*set, submission.error(), method.call, number));
  } catch (...) {
    set->calls().Cancel(number);  // the other ranks never saw this call
    throw;
  }
  const std::uint64_t record =
      FlightRecorder::Instance().Add({.group = group_,
                                      .name = method.family,
                                      .number = number,
                                      .timeout = timeout,
                                      .handle = submission->handle},
                                     plan.inputs, plan.is_in_place ? plan.inputs : plan.outputs);
  const bool is_cuda = device.type == DeviceType::kCuda;
  if (is_cuda) cuda_device_ = device.index;
  auto pending = std::make_shared<Pending>(
      number, method.call, set,
      BoundHandle(set, std::move(submission->handle), std::move(plan.input_tensors),
                  std::move(plan.output_tensors), std::move(submission->stream_sync)),
      finish, record, timeout, is_cuda, is_barrier, FootprintOf(plan));
  // Another thread may have added a later collective while the GIL was released.
  if (number > last_number_) {
    pending_.push_back(std::move(pending));
  } else {
    const auto later = std::ranges::upper_bound(pending_, number, {}, &Pending::number);
    pending_.insert(later, std::move(pending));
  }
  last_number_ = std::max(last_number_, number);
  return number;
}

void CollectiveQueue::Wait(std::uint64_t number, std::optional<double> timeout_s) {
  if (!Advance(number, DeadlineAfter(timeout_s))) {
    const PendingPtr pending = After(number - 1);
    if (pending != nullptr && pending->number == number) {
      Raise(Error(StatusCode::kTimeout,
                  "{} #{}: wait timed out after {:g} s. The operation is still pending; wait again",
                  pending->call, number, *timeout_s));
    }
  }
  DropConfirmed();
  if (!late_failures_.empty() && late_failures_.begin()->first <= number &&
      !failures_.contains(number)) {
    const auto [failed, status] = *late_failures_.begin();
    late_failures_.erase(late_failures_.begin());
    failures_[number] = failed == number
                            ? status
                            : Error(status,
                                    "{} That call had already returned on this rank; call #{}, "
                                    "which reports its error, has succeeded.",
                                    status.message(), number);
  }
  if (failures_.empty()) return;
  if (const auto found = failures_.find(number); found != failures_.end()) {
    RaiseFailure(found->second);
  }
}

void CollectiveQueue::RaiseLateFailure() {
  if (late_failures_.empty()) return;
  const Status status = std::exchange(late_failures_, {}).begin()->second;
  RaiseFailure(Error(status, "{} That call had already returned on this rank.", status.message()));
}

bool CollectiveQueue::Advance(std::uint64_t number, TimePoint deadline) {
  const PendingPtr last = After(number - 1);
  if (last == nullptr || last->number != number) return true;
  for (PendingPtr each = After(0); each != nullptr && each->number <= number;
       each = After(each->number)) {
    if (!WaitUntilDone(*each->set, each->bound.handle(), deadline)) return false;
    // A CPU collective does not wait for the GPU, unless it is a barrier.
    while (!Settle(*each, /*joins_stream=*/last->is_cuda) && last->is_barrier &&
           each->set->status().ok()) {
      if (Now() >= deadline) return false;
      if (PyErr_CheckSignals() != 0) throw py::error_already_set();
      const GilRelease release;
      std::this_thread::sleep_for(kGpuPollInterval);
    }
  }
  DropCompleted();
  return true;
}

void CollectiveQueue::AddStagedOutputs(std::uint64_t number, const Footprint& outputs) {
  const PendingPtr pending = After(number - 1);
  if (pending == nullptr || pending->number != number) return;  // the outputs are written
  pending->footprint.Add(outputs);
  last_staged_ = std::max(last_staged_, number);
}

bool CollectiveQueue::AdvanceConflicting(const Footprint& footprint, TimePoint deadline) {
  for (const PendingPtr& each : pending_ | std::views::reverse) {
    if (each->footprint.ConflictsWith(footprint)) return Advance(each->number, deadline);
  }
  return true;
}

// Handles a collective whose handle is done. Returns true if the GPU has finished it too.
bool CollectiveQueue::Settle(Pending& pending, bool joins_stream) {
  const Handle& handle = pending.bound.handle();
  const Status& status = handle.status();
  if (!status.ok()) {
    if (!failures_.contains(pending.number)) failures_[pending.number] = FailureOf(pending);
    pending.finish = py::object();
    if (joins_stream) pending.bound.FollowOnStream();
    return pending.bound.IsDone();
  }
  const bool is_done = pending.bound.IsDone();
  if (!is_done && !joins_stream) return false;
  // Releases the tensors. DropCompleted does the same for a collective that the GPU has finished.
  if (joins_stream || !pending.is_cuda) pending.bound.Wait(std::nullopt);
  if (!pending.finish) return is_done;
  const py::object finish = pending.finish;
  const py::object output = handle.gathered().empty() ? py::none() : py::cast(handle.gathered()[0]);
  if (finish(output).ptr() != Py_True) return false;
  pending.finish = py::object();
  return is_done;
}

// A timeout starts with Gloo's words, which programs search for.
Status CollectiveQueue::FailureOf(const Pending& pending) {
  const Status& status = pending.bound.handle().status();
  if (status.code() != StatusCode::kStalled) {
    return DescribeFailure(*pending.set, status, pending.call, pending.number);
  }
  const auto limit_ms = std::chrono::ceil<std::chrono::milliseconds>(pending.timeout).count();
  return Error(status, "{} #{}: Timed out waiting {}for other ranks{}: {}", pending.call,
               pending.number, limit_ms == 0 ? "" : fmt::format("{}ms ", limit_ms),
               InGroupText(pending.set->labels()), pending.set->calls().Describe(status.message()));
}

// Removes the oldest collectives, as far as they have completed and written their outputs.
void CollectiveQueue::DropCompleted() {
  while (!pending_.empty() && !pending_.front()->finish && pending_.front()->bound.IsDone()) {
    const PendingPtr pending = pending_.front();  // freeing its tensors may run Python code
    const Status& status = pending->bound.handle().status();
    if (status.ok()) {
      FlightRecorder::Instance().MarkCompleted(pending->record);
    } else {
      Settle(*pending, /*joins_stream=*/false);
    }
    // After a failure of the group, later errors still name this call.
    if (status.ok() || IsErrorOfCall(status)) released_ = pending->number;
    if (const auto& confirmation = pending->bound.handle().outcome().confirmation) {
      unconfirmed_.push_back({pending->number, confirmation});
      unconfirmed_set_ = pending->set;
    }
    if (unconfirmed_.empty()) pending->set->calls().Release(released_);
    pending_.pop_front();
  }
  DropConfirmed();
}

// A failure of the whole group is not kept, because every later call raises it too.
void CollectiveQueue::DropConfirmed() {
  while (!unconfirmed_.empty() && unconfirmed_.front().confirmation->done()) {
    const Unconfirmed first = std::move(unconfirmed_.front());
    unconfirmed_.pop_front();
    CallSequence& calls = unconfirmed_set_->calls();
    const Status& status = first.confirmation->status();
    if (IsErrorOfCall(status) && !failures_.contains(first.number)) {
      late_failures_[first.number] = calls.Describe(status, first.number);
    }
    if (status.ok() || IsErrorOfCall(status)) {
      calls.Release(unconfirmed_.empty() ? released_ : first.number);
    }
    if (unconfirmed_.empty()) unconfirmed_set_.reset();
  }
}

bool CollectiveQueue::Poll(std::uint64_t number) {
  bool is_done = true;
  for (PendingPtr each = After(0); is_done && each != nullptr && each->number <= number;
       each = After(each->number)) {
    is_done = each->bound.handle().done() && Settle(*each, /*joins_stream=*/false);
  }
  DropCompleted();
  return is_done;
}

CollectiveQueue::PendingPtr CollectiveQueue::After(std::uint64_t number) const {
  if (pending_.empty() || number >= last_number_) return nullptr;
  if (pending_.front()->number > number) return pending_.front();
  const auto found = std::ranges::upper_bound(pending_, number, {}, &Pending::number);
  return found == pending_.end() ? nullptr : *found;
}

}  // namespace hora::bindings::c10d
