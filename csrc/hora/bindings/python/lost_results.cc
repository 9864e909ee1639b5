#include "hora/bindings/python/lost_results.h"

#include <atomic>
#include <utility>

#include "hora/base/mutex.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// The values are those of Verdict in failure_tracker.py.
enum class Verdict { kRaise, kRaiseElsewhere, kBeingHandled, kReceived, kScriptEnded };

struct LostResultsState {
  Mutex mutex;
  Status error HORA_GUARDED_BY(mutex);
  std::atomic<bool> has_async_results = false;  // until then, no failure needs to be tracked
  std::atomic<bool> is_suppressed = false;
  std::atomic<bool> is_tracking = false;  // an exception is on its way to the script
  std::atomic<bool> is_poll_scheduled = false;
  // Guarded by the GIL.
  py::object tracker;
  // The last verdict holds while the main thread handles this exception, or else runs this code.
  py::object awaited_exception;
  py::object awaited_code;
};

LostResultsState& State() {
  static auto* const state = new LostResultsState();  // never destroyed
  return *state;
}

thread_local int failure_scopes = 0;
thread_local bool is_interrupting = false;

int PollInMainThread(void*);

void SchedulePoll() {
  LostResultsState& state = State();
  if (state.is_suppressed || Py_IsInitialized() == 0 || state.is_poll_scheduled.exchange(true)) {
    return;
  }
  if (Py_AddPendingCall(PollInMainThread, nullptr) != 0) state.is_poll_scheduled = false;
}

py::object HandledException() {
  PyObject *type = nullptr, *value = nullptr, *trace = nullptr;
  PyErr_GetExcInfo(&type, &value, &trace);
  Py_XDECREF(type);
  Py_XDECREF(trace);
  return value == nullptr ? py::none() : py::reinterpret_steal<py::object>(value);
}

// Runs many times per bytecode instruction, and therefore calls the tracker only after a change.
Verdict Judge(PyFrameObject* frame) {
  LostResultsState& state = State();
  if (frame == nullptr) return Verdict::kScriptEnded;
  py::object handled = HandledException();
  auto code =
      py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(PyFrame_GetCode(frame)));
  if (handled.is(state.awaited_exception)) return Verdict::kBeingHandled;
  if (code.is(state.awaited_code)) return Verdict::kRaiseElsewhere;
  const py::object judge = state.tracker.attr("judge");
  const auto verdict = static_cast<Verdict>(
      judge(py::handle(reinterpret_cast<PyObject*>(frame)), !LostResults().ok()).cast<int>());
  state.awaited_exception = verdict == Verdict::kBeingHandled ? std::move(handled) : py::object();
  state.awaited_code = verdict == Verdict::kRaiseElsewhere ? std::move(code) : py::object();
  return verdict;
}

void StopTracking() {
  LostResultsState& state = State();
  state.is_tracking = false;
  state.awaited_exception = state.awaited_code = py::object();
  if (state.tracker) state.tracker.attr("clear")();
}

[[noreturn]] void Interrupt(const Status& error) {
  is_interrupting = true;
  Raise(error);
}

void Poll() {
  switch (Judge(PyEval_GetFrame())) {
    case Verdict::kReceived:
      return SuppressLostResultsErrors();
    case Verdict::kScriptEnded:
      return;
    case Verdict::kBeingHandled:
      return SchedulePoll();
    case Verdict::kRaiseElsewhere:
      return LostResults().ok() ? StopTracking() : SchedulePoll();
    case Verdict::kRaise:
      if (const Status error = LostResults(); !error.ok()) Interrupt(error);
      return StopTracking();
  }
}

// Python runs no other pending call meanwhile.
int PollInMainThread(void*) {
  LostResultsState& state = State();
  state.is_poll_scheduled = false;
  if (state.is_suppressed || !state.tracker || failure_scopes != 0) return 0;
  try {
    Poll();
    return 0;
  } catch (py::error_already_set& error) {  // may also come from a signal handler
    error.restore();
    SchedulePoll();
    return -1;
  }
}

}  // namespace

void ScheduleLostResultsError(const Status& error) {
  LostResultsState& state = State();
  {
    const MutexLock lock(state.mutex);
    if (state.error.ok()) state.error = error;
  }
  SchedulePoll();
}

bool AllowAsyncCompletion() {
  LostResultsState& state = State();
  state.has_async_results = true;
  return !state.is_suppressed && !state.is_tracking;
}

Status LostResults() {
  LostResultsState& state = State();
  const MutexLock lock(state.mutex);
  return state.error;
}

void ResetLostResultsErrors(py::object tracker) {
  LostResultsState& state = State();
  {
    const MutexLock lock(state.mutex);
    state.error = Status::Ok();
  }
  state.has_async_results = state.is_suppressed = state.is_tracking = false;
  state.awaited_exception = state.awaited_code = py::object();
  state.tracker = std::move(tracker);
}

void RaiseScheduledLostResultsError() {
  LostResultsState& state = State();
  const Status error = LostResults();
  if (error.ok() || state.is_suppressed || !state.tracker) return;
  const FailureScope scope;
  const Verdict verdict = Judge(PyEval_GetFrame());
  if (verdict != Verdict::kReceived && verdict != Verdict::kBeingHandled) Interrupt(error);
}

void SuppressLostResultsErrors() {
  State().is_suppressed = true;
  StopTracking();
}

FailureScope::FailureScope() { ++failure_scopes; }

FailureScope::~FailureScope() {
  --failure_scopes;
  is_interrupting = false;
  if (State().is_tracking || !LostResults().ok()) SchedulePoll();
}

void FailureScope::Track(py::handle exception) const {
  LostResultsState& state = State();
  if (!state.tracker || !state.has_async_results || state.is_suppressed) return;
  state.tracker.attr("add")(exception, is_interrupting);
  state.is_tracking = true;
}

}  // namespace hora::bindings
