#include "hora/api/job.h"

#include <pthread.h>

#include <atomic>
#include <cstdlib>
#include <mutex>
#include <string>

#include "hora/base/format.h"
#include "hora/engine/rank_report.h"
#include "hora/engine/start_engine.h"
#include "hora/membership/bootstrap/launchers/detect.h"

namespace hora::api {
namespace {

std::mutex launcher_mutex;
std::atomic<JobResources*> current_job{nullptr};  // written under launcher_mutex
std::atomic<bool> is_forked{false};

// Requires launcher_mutex. Never destroyed, because a global Communicator may outlive it.
bootstrap::Launcher& ProcessLauncher() {
  static bootstrap::Launcher* const launcher = bootstrap::CreateLauncher().release();
  return *launcher;
}

// Runs at exit, and not when Init fails, because another call of Init continues the rendezvous.
void FinishRendezvousAtExit() {
  const std::unique_lock lock(launcher_mutex, std::try_to_lock);  // a thread may wait in Init
  if (lock.owns_lock()) ProcessLauncher().FinishRendezvous();
}

// The other ranks detect the death of this rank only if no child keeps its sockets open.
void AfterForkInChild() {
  is_forked.store(true);
  if (JobResources* const job = current_job.load()) job->CloseInForkedChild();
}

Result<Engine::Owner> Rendezvous(bootstrap::Launcher& launcher) {
  Result<Config> config = Config::FromEnvironment();
  if (!config) {
    launcher.ReportInitFailure(config.error().message());
    return Fail(std::move(config.error()));
  }
  config->group.timeout_advice = "pass a longer time to Communicator::SetTimeout";
  const Result<bootstrap::Bootstrap> found = launcher.Connect(config->start_timeout);
  if (!found) return Fail(found.error());
  const auto& [rank, size, local_rank, local_size, cross_rank, cross_size] = found->topology;
  Result<Engine::Owner> engine =
      StartEngine({.topology = {rank, size, local_rank, local_size, cross_rank, cross_size},
                   .endpoint = found->endpoint,
                   .listen_fd = found->listen_fd,
                   .interfaces = found->interfaces,
                   .stack = [] { return std::string(); }},
                  std::move(*config));
  if (engine) {
    launcher.OnRendezvousComplete();
    return engine;
  }
  launcher.OnGroupLeft();
  const std::string cause =
      engine.error().code() == StatusCode::kPeerFailed ? launcher.PeerInitError() : "";
  if (cause.empty()) return engine;
  return Fail(Status(StatusCode::kInvalidArgument, cause, ErrorReason::kPeerInitFailed));
}

}  // namespace

Result<std::shared_ptr<Job>> Job::Join() {
  if (Status status = CheckNotForked(); !status.ok()) return Fail(std::move(status));
  const std::lock_guard lock(launcher_mutex);
  if (current_job.load() != nullptr) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "Init: this process has already joined the job. Copy the communicator, or "
                      "first shut down all communicators"));
  }
  Result<Engine::Owner> engine = Rendezvous(ProcessLauncher());
  if (!engine) {
    [[maybe_unused]] static const int at_exit = std::atexit(FinishRendezvousAtExit);
    return Fail(std::move(engine.error()));
  }
  [[maybe_unused]] static const int registered = pthread_atfork(nullptr, nullptr, AfterForkInChild);
  AddToReport(**engine, /*is_group=*/false);
  auto job = std::make_shared<Job>(std::move(*engine));
  current_job.store(&job->engine()->job());
  return job;
}

Job::~Job() {
  const std::lock_guard lock(launcher_mutex);
  current_job.store(nullptr);
  ProcessLauncher().OnGroupLeft();
}

Status CheckNotForked() {
  if (!is_forked.load(std::memory_order_relaxed)) return Status::Ok();
  return Error(StatusCode::kNotInitialized,
               "this process was forked after Communicator::Init; only its parent can communicate");
}

}  // namespace hora::api
