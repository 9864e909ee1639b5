#include "hora/bindings/c10d/point_to_point.h"

#include <algorithm>
#include <limits>
#include <span>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/bindings/c10d/flight_recorder.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/calling_thread.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/engine/rank_report.h"
#include "hora/engine/stall_log.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

constexpr int kMonitoredBarrierTag = std::numeric_limits<int>::min();  // see p2p.py

// Returns whether two receives could take the same message.
bool Compete(const Route& a, const Route& b) {
  return a.tag == b.tag && (a.peer == b.peer || a.peer < 0 || b.peer < 0);
}

std::string PeerText(const ProcessSet& set, const Route& route) {
  return route.peer < 0 ? "any rank" : fmt::format("rank {}", set.global_ranks().Of(route.peer));
}

}  // namespace

bool ReadHostTensor(py::handle tensor, TensorView& view) {
  return ReadTensor(tensor, view) && view.device.type == DeviceType::kCpu;
}

std::shared_ptr<Handle> StartTransfer(ProcessSet& set, const Route& route, const TensorView& view,
                                      Mailbox::Fit fit) {
  RecordCallingThread();
  const auto& [is_send, peer, tag] = route;
  auto handle = std::make_shared<Handle>(
      !is_send && peer < 0
          ? fmt::format("receive from any rank, tag {}", tag)
          : fmt::format("{} rank {}, tag {}", is_send ? "send to" : "receive from", peer, tag));
  RaiseIfError(is_send ? set.Send(peer, tag, view.bytes(), handle)
                       : set.Receive(peer, tag, view.bytes(), handle, fit));
  return handle;
}

class PointToPoint::Transfer final : public Operation {
 public:
  Transfer(std::shared_ptr<PointToPoint> owner, const Route& route, std::shared_ptr<ProcessSet> set,
           std::shared_ptr<Handle> handle, py::object tensor, py::object finish)
      : owner_(std::move(owner)),
        route_(route),
        timeout_s_(owner_->timeout_s_),
        set_(std::move(set)),
        handle_(handle),
        bound_(set_, std::move(handle), std::move(tensor), py::none()),
        finish_(std::move(finish)) {}

  void Wait(std::optional<double> timeout_s) override {
    const MainThreadWait waiting(*handle_);  // includes the gaps between the waits below
    owner_->overdue_.erase(handle_);
    const bool has_timed_out = !handle_->done() && !Await(timeout_s);
    if (has_timed_out && timeout_s) {
      if (!route_.is_send) owner_->overdue_.emplace(handle_, route_);
      Raise(Error(StatusCode::kTimeout,
                  "wait for '{}' timed out after {} s; the operation is still pending, wait again",
                  handle_->name(), *timeout_s));
    }
    if (has_timed_out) {
      RecordTimeout(*set_, handle_.get());
      owner_->Cancel(route_, timeout_s_);
      WaitUntilDone(*set_, *handle_);  // succeeds if the message has just arrived
    }
    // A timeout may close the connection. The transfers that fail afterwards add no information.
    if (handle_->status().code() == StatusCode::kStalled &&
        (!std::exchange(owner_->has_dumped_, true) || has_timed_out)) {
      FlightRecorder::Instance().DumpAfterTimeout();
    }
    bound_.Wait(std::nullopt);
    Finish();
  }

  bool Advance(TimePoint deadline) override {
    if (!WaitUntilDone(*set_, *handle_, deadline)) return false;
    Finish();
    return true;
  }

  bool Poll() override {
    if (!handle_->done() || !Finish()) return false;
    owner_->overdue_.erase(handle_);
    return true;
  }

  int source() const override { return handle_->done() ? handle_->outcome().source : -1; }

 private:
  // Returns false after a timeout. Receipts restart any timeout except that of the program's
  // wait().
  bool Await(std::optional<double> timeout_s) const {
    TimePoint began = Now();
    RunningDeadline deadline(DeadlineAfter(timeout_s.value_or(timeout_s_)), began);
    const Duration warning = set_->config().stall_warning;
    TimePoint warn_at = timeout_s || warning >= kNever ? TimePoint::max() : began + warning;
    while (!WaitUntilDone(*set_, *handle_, std::min(deadline.next_check(), warn_at))) {
      if (Now() >= warn_at) {
        warn_at = TimePoint::max();
        WarnAboutFault(warning);
      }
      if (!deadline.HasPassed()) continue;
      const TimePoint restarted = set_->StartOfTimeout(began);
      if (restarted == began || (timeout_s && route_.tag >= 0)) return false;
      deadline.Extend(restarted - std::exchange(began, restarted));
    }
    return true;
  }

  // A long wait for a message is normal, so the warning appears only if the wait leads to a
  // deadlock or to a rank that cannot run.
  void WarnAboutFault(Duration waited) const {
    const char* const name = route_.is_send ? "send" : "recv";
    const std::string call = (route_.tag == kMonitoredBarrierTag ? "monitored_barrier" : name) +
                             InGroupText(set_->labels());
    const std::string peer = PeerText(*set_, route_);
    LogStall({.rank = set_->global_ranks().Of(set_->rank()),
              .text = fmt::format("{} has waited {:.1f} s for {}", call, Seconds(waited), peer),
              .cause = "a message with " + peer,
              .only_faults = true});
  }

  // Writes the output of a staged receive. Returns whether the GPU has finished too.
  bool Finish() const {
    return !finish_ || !handle_->status().ok() || finish_(py::none()).ptr() == Py_True;
  }

  const std::shared_ptr<PointToPoint> owner_;
  const Route route_;
  const double timeout_s_;
  const std::shared_ptr<ProcessSet> set_;
  const std::shared_ptr<const Handle> handle_;
  BoundHandle bound_;
  const py::object finish_;
};

std::unique_ptr<Operation> PointToPoint::Start(const Route& route, py::handle tensor,
                                               py::object finish) {
  const char* const call = route.is_send ? "send" : "recv";
  std::shared_ptr<ProcessSet> set = SetOrRaise(group_);
  const auto competes = [&](const auto& overdue) { return Compete(overdue.second, route); };
  if (!route.is_send && std::ranges::any_of(overdue_, competes)) {
    Raise(Error(StatusCode::kInvalidArgument,
                "recv: an earlier irecv with tag {} has timed out in wait(), but is still posted "
                "and takes the next message. Call wait() on its work again first",
                route.tag));
  }
  TensorView view;
  if (!ReadHostTensor(tensor, view)) return nullptr;
  // A staged receive copies its whole buffer to the output.
  std::shared_ptr<Handle> handle =
      StartTransfer(*set, route, view, finish ? Mailbox::Fit::kExact : Mailbox::Fit::kPrefix);
  if (route.tag >= 0) {  // hora's own messages have negative tags
    FlightRecorder& recorder = FlightRecorder::Instance();
    const std::span tensors(&view, 1);
    recorder.Add({.group = group_,
                  .name = call,
                  .number = recorder.NextMessageNumber(group_),
                  .peer = route.peer,
                  .handle = handle},
                 tensors, tensors);
  }
  return std::make_unique<Transfer>(shared_from_this(), route, std::move(set), std::move(handle),
                                    py::reinterpret_borrow<py::object>(tensor), std::move(finish));
}

void PointToPoint::Cancel(const Route& route, double waited_s) {
  const std::shared_ptr<ProcessSet> set = SetOrRaise(group_);
  const std::string peer = PeerText(*set, route);
  const std::string where = InGroupText(set->labels());
  std::string fault =
      route.is_send ? fmt::format("send timed out: {} has not received a message with tag {}", peer,
                                  route.tag)
                    : fmt::format("recv timed out: no message with tag {} has arrived from {}",
                                  route.tag, peer);
  if (route.tag == kMonitoredBarrierTag) {
    fault = fmt::format("monitored_barrier timed out: {} has not answered", peer);
  }
  const Status error = Error(StatusCode::kStalled, "{} for {:g} s{}", fault, waited_s, where);
  if (route.is_send) return RaiseIfError(set->CancelSend(route.peer, error));
  RaiseIfError(set->CancelReceives(route.peer, route.tag, error));
  std::erase_if(overdue_, [&](const auto& overdue) { return Compete(overdue.second, route); });
}

}  // namespace hora::bindings::c10d
