#include "hora/bindings/python/explanations.h"

#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <atomic>
#include <chrono>
#include <exception>
#include <future>
#include <memory>
#include <set>
#include <system_error>
#include <utility>
#include <vector>

#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/base/service_thread.h"
#include "hora/bindings/python/gil.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

constexpr auto kExplanationTimeout = std::chrono::seconds(4);

// Returns `fallback` if the Python function fails. Passes on KeyboardInterrupt and SystemExit.
template <class T, class... Args>
T Explain(const char* function, const T& fallback, const Args&... args) {
  // Delays the interpreter's shutdown, which would abort a daemon thread that runs Python here.
  const GilAcquire python;
  if (!python.ok()) return fallback;
  try {
    const py::module_ module = py::module_::import("hora.diagnosis.explanations");
    return module.attr(function)(args...).template cast<T>();
  } catch (const py::error_already_set& error) {
    if (!error.matches(PyExc_Exception)) throw;
    Log(LogLevel::kDebug, -1, error.what());
  } catch (const std::exception& error) {
    Log(LogLevel::kDebug, -1, error.what());
  }
  return fallback;
}

// The causes whose warning is being explained. A late rank may stall hundreds of operations.
struct CausesInProgress {
  Mutex mutex;
  std::set<std::string> causes HORA_GUARDED_BY(mutex);

  static CausesInProgress& Instance() {
    static auto* const instance = new CausesInProgress();  // detached threads use it during exit
    return *instance;
  }
};

void ExplainAndLog(const StallWarning& warning) {
  const auto log_once = [rank = warning.rank, is_logged = std::make_shared<std::atomic<bool>>()](
                            const std::string& text) {
    if (!is_logged->exchange(true) && !text.empty()) Log(LogLevel::kWarning, rank, text);
  };
  std::packaged_task<void()> task([=] {
    if (const GilAcquire python; python.ok()) {
      log_once(Explain("explain_stall", warning.Unexplained(), warning.text, warning.cause,
                       warning.advice, warning.only_faults));
    }
    const MutexLock lock(CausesInProgress::Instance().mutex);
    CausesInProgress::Instance().causes.erase(warning.cause);
  });
  const std::future<void> done = task.get_future();
  try {
    StartServiceThread("hora-explain", std::move(task)).detach();
    done.wait_for(kExplanationTimeout);
  } catch (const std::system_error&) {  // out of threads
  }
  log_once(warning.Unexplained());
}

}  // namespace

void LogExplainedStall(StallWarning warning) {
  CausesInProgress& in_progress = CausesInProgress::Instance();
  const MutexLock lock(in_progress.mutex);
  if (!in_progress.causes.insert(warning.cause).second) return;
  try {
    StartServiceThread("hora-explain", [warning] { ExplainAndLog(warning); }).detach();
  } catch (const std::system_error&) {  // out of threads
    if (!warning.only_faults) Log(LogLevel::kWarning, warning.rank, warning.Unexplained());
  }
}

std::string ExplainedMessage(const Status& status, bool is_c10d_collective) {
  const std::string& message = status.message();
  switch (status.code()) {
    case StatusCode::kStalled:
      return Explain("explain_timeout", message, message);
    case StatusCode::kShutDown:
    case StatusCode::kMismatch:
      return Explain("explain_failure", message, message, status.code() == StatusCode::kMismatch,
                     is_c10d_collective);
    default:
      return message;
  }
}

Status WithLateRanks(const Status& status) {
  if (status.code() != StatusCode::kStalled || !status.ranks().empty()) return status;
  RankSet late;
  for (const int rank : Explain("late_ranks_on_gpu", std::vector<int>())) late.Add(rank);
  return late.empty() ? status : status.WithReason(ErrorReason::kNeverSubmitted, std::move(late));
}

}  // namespace hora::bindings
