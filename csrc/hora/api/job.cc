#include "hora/api/job.h"

#include <pthread.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/mutex.h"
#include "hora/engine/rank_report.h"
#include "hora/engine/start_engine.h"
#include "hora/membership/bootstrap/launchers/detect.h"
#include "hora/membership/bootstrap/launchers/horarun_launcher.h"
#include "hora/membership/bootstrap/launchers/variable_launcher.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::api {
namespace {

Mutex launcher_mutex;
bool has_launcher_job HORA_GUARDED_BY(launcher_mutex) = false;
Mutex jobs_mutex;  // locked during a fork
std::atomic<bool> is_forked{false};

// Never destroyed, because a global Communicator may outlive it.
std::vector<JobResources*>& RunningJobs() HORA_REQUIRES(jobs_mutex) {
  static auto* const jobs = new std::vector<JobResources*>();
  return *jobs;
}

// Never destroyed, for the same reason.
bootstrap::Launcher& ProcessLauncher() HORA_REQUIRES(launcher_mutex) {
  // Python reads horarun's assignment also for a torch.distributed group.
  if (auto* const reader = bootstrap::HorarunLauncher::Reader()) return *reader;
  static bootstrap::Launcher* const launcher = bootstrap::CreateLauncher().release();
  return *launcher;
}

// Runs at exit, and not when Init fails, because another call of Init continues the rendezvous.
void FinishRendezvousAtExit() {
  if (!launcher_mutex.try_lock()) return;  // a thread may wait in Init
  const MutexLock lock(launcher_mutex, std::adopt_lock);
  ProcessLauncher().FinishRendezvous();
}

// The other ranks detect the death of this rank only if no child keeps its sockets open.
void AfterForkInChild() HORA_RELEASE(jobs_mutex) {
  is_forked.store(true);
  for (JobResources* const job : RunningJobs()) job->CloseInForkedChild();
  RunningJobs().clear();
  jobs_mutex.unlock();
}

// Returns the variables of env:// that correspond to `options`.
Result<bootstrap::Environment> VariablesOf(const v1::InitOptions& options) {
  if (options.rank < 0 || options.rank >= options.size || options.size > bootstrap::kMaxSize) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "Init: the rank is {} and the size is {}; expected 0 <= rank < size <= {}",
                      options.rank, options.size, bootstrap::kMaxSize));
  }
  const std::size_t colon = options.address.rfind(':');
  const std::string port = colon == 0 ? "" : options.address.substr(colon + 1);
  if (colon == std::string::npos || !bootstrap::ParseVariable("port", port, 1, 65535)) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "Init: the address is {}; expected the host of rank 0 and a port from 1 to "
                      "65535, as in node1:29500 or [fd00::1]:29500",
                      bootstrap::Quote(options.address)));
  }
  if (options.timeout.count() < 0) {
    return Fail(Error(StatusCode::kInvalidArgument, "Init: the timeout of {} ms is negative",
                      options.timeout.count()));
  }
  // The process may be a rank of another launcher too, whose variables must not apply.
  bootstrap::Environment variables = bootstrap::ProcessEnvironment();
  std::erase_if(variables, [](const auto& variable) {
    return !variable.first.starts_with("HORA_") || variable.first == bootstrap::kSecretFileVariable;
  });
  variables.insert({{"RANK", std::to_string(options.rank)},
                    {"WORLD_SIZE", std::to_string(options.size)},
                    {"MASTER_ADDR", options.address.substr(0, colon)},
                    {"MASTER_PORT", port}});
  return variables;
}

}  // namespace

Result<std::shared_ptr<Job>> Job::Join() {
  if (Status status = CheckNotForked(); !status.ok()) return Fail(std::move(status));
  std::shared_ptr<Job> job(new Job());
  if (PythonJob python = GetPythonJob();
      const std::shared_ptr<Engine> engine = python.engine.lock()) {
    job->hosts_ = std::move(python.hosts);
    if (Status status = job->DeriveFrom(*engine); !status.ok()) return Fail(std::move(status));
    return job;
  }
  const MutexLock lock(launcher_mutex);
  if (has_launcher_job) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "Init: this process has already joined the job. Copy the communicator, or "
                      "first shut down all communicators"));
  }
  if (Status status = job->Rendezvous(ProcessLauncher(), std::nullopt); !status.ok()) {
    [[maybe_unused]] static const int at_exit = std::atexit(FinishRendezvousAtExit);
    return Fail(std::move(status));
  }
  has_launcher_job = true;
  job->is_launcher_job_ = true;
  return job;
}

Result<std::shared_ptr<Job>> Job::Join(const v1::InitOptions& options) {
  if (Status status = CheckNotForked(); !status.ok()) return Fail(std::move(status));
  Result<bootstrap::Environment> variables = VariablesOf(options);
  if (!variables) return Fail(std::move(variables.error()));
  const std::optional<JobKey> key = bootstrap::ExtractKey(options.key);
  if (!key) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "Init: the key of rank {} is not 64 hexadecimal digits. Call "
                      "Communicator::NewKey once, and pass the result to all ranks",
                      options.rank));
  }
  std::shared_ptr<Job> job(new Job());
  job->own_launcher_ =
      std::make_unique<bootstrap::VariableLauncher>(*variables, bootstrap::TorchVariables(), key);
  std::optional<Duration> timeout;
  if (options.timeout.count() > 0)
    timeout = std::min(options.timeout, std::chrono::floor<std::chrono::milliseconds>(kNever));
  if (Status status = job->Rendezvous(*job->own_launcher_, timeout); !status.ok()) {
    constexpr std::string_view kVariables = "MASTER_ADDR:MASTER_PORT=";  // unknown to the caller
    std::string message(status.message());
    if (const std::size_t at = message.find(kVariables); at != message.npos)
      message.erase(at, kVariables.size());
    return Fail(status.WithMessage(std::move(message)));
  }
  return job;
}

Status Job::Rendezvous(bootstrap::Launcher& launcher, std::optional<Duration> timeout) {
  Result<Config> config = Config::FromEnvironment();
  if (!config) {
    launcher.ReportInitFailure(config.error().message());
    return config.error();
  }
  config->group.timeout_advice = "pass a longer time to Communicator::SetTimeout";
  config->start_timeout = timeout.value_or(config->start_timeout);
  const Result<bootstrap::Bootstrap> found = launcher.Connect(config->start_timeout);
  if (!found) return found.error();
  const auto& [rank, size, local_rank, local_size, cross_rank, cross_size] = found->topology;
  Result<Engine::Owner> engine =
      StartEngine({.topology = {rank, size, local_rank, local_size, cross_rank, cross_size},
                   .endpoint = found->endpoint,
                   .listen_fd = found->listen_fd,
                   .interfaces = found->interfaces,
                   .stack = [] { return std::string(); }},
                  std::move(*config));
  if (!engine) {
    launcher.OnGroupLeft();
    return engine.error();
  }
  launcher.OnRendezvousComplete();
  hosts_ = found->hosts;
  Adopt(std::move(*engine), /*is_derived=*/false);
  return Status::Ok();
}

Status Job::DeriveFrom(const Engine& python_engine) {
  // All ranks call Init equally often.
  static std::atomic<std::uint64_t> count{0};
  key_ = HashCombine(++count, std::string_view("Communicator::Init"));
  Result<Config> config = Config::FromEnvironment();
  if (!config) return config.error();
  config->group.timeout_advice = "pass a longer time to Communicator::SetTimeout";
  Result<Engine::Owner> engine = python_engine.Derive(
      key_, RankSet::AllOf(python_engine.topology().size).ranks(), std::move(*config));
  if (!engine) return engine.error();
  (*engine)->global().SetLabels({.name = "C++"});
  Adopt(std::move(*engine), /*is_derived=*/true);
  return Status::Ok();
}

void Job::Adopt(Engine::Owner engine, bool is_derived) {
  [[maybe_unused]] static const int registered =
      pthread_atfork([]() HORA_ACQUIRE(jobs_mutex) { jobs_mutex.lock(); },
                     []() HORA_RELEASE(jobs_mutex) { jobs_mutex.unlock(); }, AfterForkInChild);
  AddToReport(*engine, /*is_group=*/is_derived || own_launcher_ != nullptr);
  engine_ = std::move(engine);
  const MutexLock lock(jobs_mutex);
  if (!is_derived) RunningJobs().push_back(&engine_->job());  // Python closes its own sockets
}

Job::~Job() {
  if (engine_ != nullptr) {
    const MutexLock lock(jobs_mutex);
    std::erase(RunningJobs(), &engine_->job());
  }
  if (!is_launcher_job_) return;
  const MutexLock lock(launcher_mutex);
  has_launcher_job = false;
  ProcessLauncher().OnGroupLeft();
}

Status CheckNotForked() {
  if (!is_forked.load(std::memory_order_relaxed)) return Status::Ok();
  return Error(StatusCode::kNotInitialized,
               "this process was forked after Communicator::Init; only its parent can communicate");
}

}  // namespace hora::api
