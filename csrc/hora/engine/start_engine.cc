#include "hora/engine/start_engine.h"

#include <dlfcn.h>

#include <algorithm>
#include <atomic>
#include <filesystem>
#include <limits>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/base/random.h"
#include "hora/engine/job_config.h"
#include "hora/engine/rank_report.h"
#include "hora/engine/thread_count.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"
#include "hora/membership/job_group.h"
#include "hora/membership/reporting/report_service.h"

namespace hora {
namespace {

Mutex python_job_mutex;

// Never destroyed, because Python may shut down at exit.
PythonJob& PythonJobSlot() HORA_REQUIRES(python_job_mutex) {
  static PythonJob* const job = new PythonJob();
  return *job;
}

// Plugins are installed in this directory.
std::string DirectoryOfThisLibrary() {
  Dl_info info;
  if (dladdr(reinterpret_cast<void*>(&DirectoryOfThisLibrary), &info) == 0) return "";
  return std::filesystem::path(info.dli_fname).parent_path();
}

// Ranks of one host rendezvous at a Unix socket, ranks of several hosts at a store.
Result<JobGroup> FormGroup(const StartOptions& options, const Config& config) {
  if (!options.endpoint.store.empty()) {
    JobGroupOptions job = JobGroupOptionsOf(options.topology, config, options.endpoint.store);
    job.credentials = options.endpoint.credentials;
    job.interfaces = options.interfaces;
    return FormJobGroup(job, options.commit);
  }
  Result<HostGroup> group = FormHostGroup({.rank = options.topology.rank,
                                           .size = options.topology.size,
                                           .rendezvous = options.endpoint.rendezvous,
                                           .key = options.endpoint.credentials.key,
                                           .listen_fd = options.listen_fd,
                                           .tunables = TunablesOf(config),
                                           .timeout = config.start_timeout,
                                           .commit = options.commit});
  if (!group) return Fail(std::move(group.error()));
  return JobGroup::OnOneHost(std::move(*group));
}

// `options` and `has_formed` must outlive the monitor.
bootstrap::RendezvousMonitorOptions MonitorOptionsOf(const StartOptions& options,
                                                     const Config& config,
                                                     const std::atomic<bool>& has_formed) {
  const bootstrap::Endpoint& endpoint = options.endpoint;
  const Topology& topology = options.topology;
  const auto find_missing =
      [&, mode = bootstrap::ControlSecurityMode(config)]() -> bootstrap::MissingRanks {
    if (has_formed.load()) return RankSet();
    if (endpoint.store.empty()) return std::nullopt;
    return bootstrap::FindMissingAtStore(endpoint.store, topology.rank, topology.size,
                                         endpoint.credentials, mode);
  };
  return {.rank = topology.rank,
          .size = topology.size,
          .local_size = endpoint.store.empty() ? topology.size : topology.local_size,
          .address =
              endpoint.store.empty() ? "the Unix socket @" + endpoint.rendezvous : endpoint.store,
          .identity = endpoint.credentials.job_id,
          .global_ranks = RankMap(config.group.global_ranks),
          .find_missing = find_missing};
}

ReportingJob ReportingJobOf(const JobGroup& group, const StartOptions& options,
                            const Config& config) {
  ReportingJob job{.rank = options.topology.rank,
                   .layout = group.layout,
                   .global_ranks = RankMap(config.group.global_ranks),
                   .host_names = group.host_names,
                   .board = group.host.board,
                   .transport = group.transport};
  // A store's generation is random.
  std::uint64_t id = HashCombine(group.generation, options.endpoint.credentials.job_id);
  if (group.transport == nullptr) {
    // Processes in different containers can have the same pid, so a single rank does not use it.
    id = group.layout.size() > 1 ? HashCombine(job.board->generation(), options.endpoint.rendezvous)
                                 : SecureRandom();
    job.host_names = {HostName()};
  }
  job.id = static_cast<std::uint32_t>(id);
  return job;
}

// A job also runs without the service.
void StartReportService(const Engine& engine, ReportingJob job,
                        std::function<std::string()> stack) {
  const int rank = job.global_ranks.Of(job.rank);
  auto service = ReportService::Start(
      std::move(job), {.report = [] { return ReportOfThisRank(); }, .stack = std::move(stack)});
  if (service) return engine.job().AdoptReportService(std::move(*service));
  Log(LogLevel::kWarning, rank,
      fmt::format("`hora status` cannot query this rank: {}", service.error().message()));
}

}  // namespace

Result<Engine::Owner> StartEngine(const StartOptions& options, Config config) {
  if (config.network.plugin_directory.empty()) {
    config.network.plugin_directory = DirectoryOfThisLibrary();
  }
  SetLogLevel(config.log_level);
  // A subgroup does not see all ranks of the host, so it gets no more threads than earlier engines.
  static std::atomic<int> fewest_threads{std::numeric_limits<int>::max()};
  DataPlaneConfig& data_plane = config.data_plane;
  data_plane.max_threads = fewest_threads.load();
  data_plane.omp_threads = OmpThreadLimit();
  data_plane.window_bytes = WindowBytesForThreads(data_plane, options.topology.local_size);
  std::atomic<bool> has_formed{false};
  const bootstrap::RendezvousMonitor monitor(MonitorOptionsOf(options, config, has_formed));
  Result<JobGroup> group = FormGroup(options, config);
  if (!group) return Fail(std::move(group.error()));
  has_formed.store(true);
  group->is_recovery = options.is_recovery;
  ReportingJob reporting = ReportingJobOf(*group, options, config);
  Result<Engine::Owner> engine = Engine::Start(options.topology, config, std::move(*group));
  if (!engine) return engine;
  StartReportService(**engine, std::move(reporting), options.stack);
  fewest_threads.store(std::min(fewest_threads.load(), (*engine)->network_threads()));
  return engine;
}

void SetPythonJob(PythonJob job) {
  const MutexLock lock(python_job_mutex);
  PythonJobSlot() = std::move(job);
}

PythonJob GetPythonJob() {
  const MutexLock lock(python_job_mutex);
  return PythonJobSlot();
}

}  // namespace hora
