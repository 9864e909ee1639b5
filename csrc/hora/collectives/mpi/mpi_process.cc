#include "hora/collectives/mpi/mpi_process.h"

#include <mpi.h>
#include <sched.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <stdexcept>
#include <utility>

#include "hora/base/service_thread.h"
#include "hora/collectives/mpi/mpi_error.h"

namespace hora::mpi_plugin {
namespace {

constexpr std::chrono::seconds kFinalizeTimeout{10};
constexpr int kSpinPolls = 200;                         // before the thread yields
constexpr std::chrono::milliseconds kShortestPause{1};  // between idle calls into MPI
constexpr std::chrono::milliseconds kLongestPause{64};  // limit of the exponential backoff

std::atomic<bool> failed{false};

bool IsInitialized() {
  int flag = 0;
  MPI_Initialized(&flag);
  return flag != 0;
}

bool IsFinalized() {
  int flag = 0;
  MPI_Finalized(&flag);
  return flag != 0;
}

// Throws unless the program initialized MPI with MPI_THREAD_MULTIPLE.
void RequireThreadMultiple() {
  int provided = 0;
  Require(MPI_Query_thread(&provided), "MPI_Query_thread");
  if (provided == MPI_THREAD_MULTIPLE) return;
  throw std::runtime_error(
      "the program initialized MPI without MPI_THREAD_MULTIPLE, so hora cannot call MPI safely; "
      "request MPI_THREAD_MULTIPLE, or let hora initialize MPI");
}

}  // namespace

Step Once(std::function<void()> call) {
  return [call = std::move(call)] {
    call();
    return true;
  };
}

MpiProcess& MpiProcess::Instance() {
  // Never destroyed: operations may be in flight on the thread when the process exits.
  static MpiProcess* const process = new MpiProcess();
  return *process;
}

std::string MpiProcess::Version() {
  char text[MPI_MAX_LIBRARY_VERSION_STRING] = "";
  int bytes = 0;
  MPI_Get_library_version(text, &bytes);
  const std::string all(text);
  return all.substr(0, all.find_first_of("\r\n"));
}

std::string MpiProcess::UnavailableReason() {
  if (IsFinalized()) return "this process has already finalized MPI";
  if (IsInitialized()) return "";
  // Variables set by the launchers of Open MPI, MPICH and its derivatives, and PMIx.
  for (const char* name : {"OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMI_FD", "PMIX_RANK"}) {
    if (std::getenv(name) != nullptr) return "";
  }
  return "this process was not started by an MPI launcher; start with mpirun or horarun --mpi";
}

void MpiProcess::RecordFailure() noexcept { failed = true; }

MpiProcess::MpiProcess() {
  if (const std::string reason = UnavailableReason(); !reason.empty())
    throw std::runtime_error(reason);
  const bool was_initialized = IsInitialized();
  if (was_initialized)
    RequireThreadMultiple();  // may throw, so it must precede the detached thread
  thread_multiple_ = was_initialized;
  StartServiceThread("hora-mpi", [this] { Serve(); }).detach();
  if (was_initialized) return;
  Post(Once([this] { Initialize(); })).get();
  std::atexit(FinalizeAtExit);
}

void MpiProcess::Initialize() {
  int provided = 0;
  Require(MPI_Init_thread(nullptr, nullptr, MPI_THREAD_MULTIPLE, &provided), "MPI_Init_thread");
  thread_multiple_ = provided == MPI_THREAD_MULTIPLE;
  // Errors from creating a communicator are raised on MPI_COMM_WORLD.
  Require(MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
}

void MpiProcess::AdjustGroupCount(int change) {
  {
    const MutexLock lock(mutex_);
    groups_ += change;
  }
  posted_.notify_one();
}

void MpiProcess::KeepUntilExit(std::vector<std::byte> buffer) {
  const MutexLock lock(mutex_);
  kept_buffers_.push_back(std::move(buffer));
}

void MpiProcess::Run(Step step, void (*on_wait)()) {
  constexpr auto kWaitInterval = std::chrono::milliseconds(10);
  ++runs_;
  if (!thread_multiple_) {
    std::future<void> done = Post(std::move(step));  // the step has its own deadline
    while (done.wait_for(kWaitInterval) != std::future_status::ready) on_wait();
    return done.get();
  }
  for (int polls = 0; !step(); ++polls) {
    if (polls <= kSpinPolls) continue;
    on_wait();
    sched_yield();
  }
}

std::future<void> MpiProcess::Post(Step step) {
  MutexLock lock(mutex_);
  jobs_.push_back({std::move(step), {}});
  std::future<void> done = jobs_.back().done.get_future();
  lock.unlock();
  posted_.notify_one();
  return done;
}

void MpiProcess::AwaitJob(std::chrono::milliseconds pause) {
  MutexLock lock(mutex_);
  const auto has_job = [&]() HORA_REQUIRES(mutex_) { return !jobs_.empty(); };
  const auto has_work = [&]() HORA_REQUIRES(mutex_) { return !jobs_.empty() || groups_ > 0; };
  if (groups_ == 0) return posted_.wait(lock, has_work);
  if (posted_.wait_for(lock, pause, has_job)) return;
  lock.unlock();
  int ignored = 0;
  if (!IsFinalized()) {
    MPI_Iprobe(MPI_ANY_SOURCE, MPI_ANY_TAG, MPI_COMM_SELF, &ignored, MPI_STATUS_IGNORE);
  }
}

void MpiProcess::Serve() {
  std::list<Job> active;
  int idle_rounds = 0;
  auto pause = kShortestPause;
  std::uint32_t seen_runs = 0;
  for (;;) {
    if (active.empty()) {
      AwaitJob(pause);
      pause = std::min(2 * pause, kLongestPause);
      if (const std::uint32_t runs = runs_; runs != std::exchange(seen_runs, runs)) {
        pause = kShortestPause;
      }
    }
    {
      const MutexLock lock(mutex_);
      active.splice(active.end(), jobs_);
    }
    const std::size_t before = active.size();
    for (auto job = active.begin(); job != active.end();) {
      try {
        if (!job->step()) {
          ++job;
          continue;
        }
        job->done.set_value();
      } catch (...) {
        job->done.set_exception(std::current_exception());
      }
      job = active.erase(job);
    }
    idle_rounds = active.size() == before ? idle_rounds + 1 : 0;
    if (idle_rounds > kSpinPolls) sched_yield();
  }
}

void MpiProcess::FinalizeAtExit() {
  if (failed || IsFinalized()) return;
  const std::future<void> done = Instance().Post(Once([] { MPI_Finalize(); }));
  if (done.wait_for(kFinalizeTimeout) != std::future_status::ready) {
    std::fputs("hora: MPI_Finalize timed out after 10 s; exiting anyway\n", stderr);
  }
}

}  // namespace hora::mpi_plugin
