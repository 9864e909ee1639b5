#include "hora/base/handoff.h"

#include <algorithm>
#include <exception>
#include <thread>
#include <utility>

#include "hora/base/fiber.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/service_thread.h"

namespace hora {
namespace {

struct CurrentTask {
  HandoffRunner::Worker* worker = nullptr;  // null outside a task
  void* local_pointer = nullptr;
};

constinit thread_local CurrentTask current_task;

}  // namespace

struct HandoffRunner::Worker {
  static std::unique_ptr<Worker> Create() {
    auto worker = std::make_unique<Worker>();
    worker->fiber = Fiber::Create(&Serve, worker.get());
    return worker->fiber == nullptr ? nullptr : std::move(worker);
  }

  static void Serve(void* argument) noexcept {
    for (Worker& self = *static_cast<Worker*>(argument);; self.fiber->Suspend()) {
      try {
        self.result = self.call(self.task);
      } catch (...) {
        self.exception = std::current_exception();
      }
      self.task = nullptr;
    }
  }

  // Runs the task on the calling thread. Returns false if the task asks for a handoff.
  bool Continue() {
    CurrentTask& current = current_task;
    while (true) {
      const CurrentTask outer = std::exchange(current, {this, local_pointer});
      fiber->Resume();
      local_pointer = std::exchange(current, outer).local_pointer;
      if (thread_call == nullptr) return task == nullptr;
      (*std::exchange(thread_call, nullptr))();
    }
  }

  void Finish() {
    handoff_at = TimePoint::max();
    while (!Continue()) continue;
    try {
      if (exception != nullptr) std::rethrow_exception(exception);
    } catch (const std::exception& failure) {
      Log(LogLevel::kError, -1, fmt::format("an interrupted wait has failed: {}", failure.what()));
    }
  }

  std::unique_ptr<Fiber> fiber;
  Call call = nullptr;
  const void* task = nullptr;  // null once the task has returned
  TimePoint handoff_at{};
  void* local_pointer = nullptr;
  const std::function<void()>* thread_call = nullptr;  // see CallOnThreadStack
  WakeReason result = WakeReason::kWoken;
  std::exception_ptr exception;
};

// The thread that finishes a task.
struct HandoffRunner::Successor {
  const void* key = nullptr;
  std::atomic<std::uint32_t> is_finished{0};  // a futex word
  std::jthread thread;                        // declared last: uses the fields above
};

HandoffRunner::HandoffRunner() = default;

HandoffRunner::~HandoffRunner() {
  Join();
  delete idle_worker_.load();
}

WakeReason HandoffRunner::Run(const void* key, TimePoint deadline, TimePoint now, Call call,
                              const void* task) {
  const TimePoint handoff_at = std::max(deadline, now + kMinRunTime);
  while (true) {
    if (const WakeReason reason = Await(key, deadline); reason != WakeReason::kWoken) return reason;
    if (const std::optional<WakeReason> reason = RunOnce(key, handoff_at, call, task)) {
      return *reason;
    }
  }
}

// Without a fiber or a thread, the calling thread finishes the task, and may return late.
std::optional<WakeReason> HandoffRunner::RunOnce(const void* key, TimePoint handoff_at, Call call,
                                                 const void* task) {
  std::unique_ptr<Worker> worker(idle_worker_.exchange(nullptr));
  if (worker == nullptr) worker = Worker::Create();
  if (worker == nullptr) return call(task);
  worker->call = call;
  worker->task = task;
  worker->handoff_at = handoff_at;
  while (!worker->Continue()) {
    if (StartSuccessor(key, worker)) return std::nullopt;
    worker->handoff_at = Now() + kMinRunTime;
  }
  if (worker->exception != nullptr) std::rethrow_exception(worker->exception);
  const WakeReason result = worker->result;
  delete idle_worker_.exchange(worker.release());  // another thread may have left one too
  return result;
}

// Takes the worker, unless it returns false.
bool HandoffRunner::StartSuccessor(const void* key, std::unique_ptr<Worker>& worker) try {
  const auto successor = std::make_shared<Successor>();
  successor->key = key;
  const MutexLock lock(mutex_);
  successors_.reserve(successors_.size() + 1);
  const auto finish = [&is_finished = successor->is_finished, taken = worker.get(),
                       is_background = IsBackgroundThread()] {
    if (is_background) MarkBackgroundThread();
    std::unique_ptr<Worker>(taken)->Finish();
    is_finished.store(1);
    FutexWakeAll(is_finished);
  };
  successor->thread = StartServiceThread("hora-handoff", finish);
  static_cast<void>(worker.release());
  successors_.push_back(successor);
  has_successors_.store(true);
  return true;
} catch (const std::exception&) {  // out of threads or memory
  return false;
}

WakeReason HandoffRunner::Await(const void* key, TimePoint deadline) {
  while (has_successors_.load()) {
    std::shared_ptr<Successor> successor;
    {
      const MutexLock lock(mutex_);
      std::erase_if(successors_, [](const auto& each) { return each->is_finished.load() != 0; });
      has_successors_.store(!successors_.empty());
      const auto found = std::ranges::find(successors_, key, &Successor::key);
      if (found == successors_.end()) break;
      successor = *found;
    }
    const WakeReason reason = FutexWait(successor->is_finished, 0, deadline);
    if (reason != WakeReason::kWoken) return reason;
  }
  return WakeReason::kWoken;
}

void HandoffRunner::Join() {
  if (!has_successors_.load()) return;
  MutexLock lock(mutex_);
  const std::vector<std::shared_ptr<Successor>> successors = successors_;
  lock.unlock();
  for (const std::shared_ptr<Successor>& each : successors) {
    while (each->is_finished.load() == 0) FutexWait(each->is_finished, 0, TimePoint::max());
  }
  static_cast<void>(Await(nullptr, TimePoint::max()));  // joins and removes their threads
}

TimePoint NextHandoff(TimePoint deadline) {
  const HandoffRunner::Worker* const worker = current_task.worker;
  return worker == nullptr ? deadline : std::min(deadline, worker->handoff_at);
}

void HandOffIfDue() {
  HandoffRunner::Worker* const worker = current_task.worker;
  if (worker != nullptr && Now() >= worker->handoff_at) worker->fiber->Suspend();
}

void HandOffNow() {
  HandoffRunner::Worker* const worker = current_task.worker;
  if (worker == nullptr) return;
  worker->fiber->Suspend();
  worker->handoff_at = TimePoint::max();  // even if no thread could be started
}

void CallOnThreadStack(const std::function<void()>& function) {
  HandoffRunner::Worker* const worker = current_task.worker;
  if (worker == nullptr) return function();
  worker->thread_call = &function;
  worker->fiber->Suspend();
}

void*& TaskLocalPointer() { return current_task.local_pointer; }

}  // namespace hora
