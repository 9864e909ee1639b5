#include "hora/membership/bootstrap/launchers/variable_launcher.h"

#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/pmi/pmi_store.h"
#include "hora/membership/bootstrap/pmi/services.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"
#include "hora/membership/bootstrap/rendezvous/tcp_store.h"

namespace hora::bootstrap {

VariableLauncher::VariableLauncher(Environment environment, const JobVariables& variables,
                                   std::optional<JobKey> key)
    : environment_(std::move(environment)), variables_(variables), key_(std::move(key)) {}

void VariableLauncher::FinishRendezvous() {
  if (rendezvous_) rendezvous_->Finish();
}

Result<Bootstrap> VariableLauncher::FirstBootstrap(Duration timeout) {
  if (variables_.launcher == "slurm" && IsInteractiveShell(environment_, Ancestors())) {
    std::fputs(
        "hora: the shell of srun --pty is one task, so this is a single process; to start more "
        "ranks, use horarun, or srun outside of this shell\n",
        stderr);
    return SingleRankBootstrap("none");
  }
  for (const char* const name : {"OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS"}) {
    if (ValueOf(environment_, "WORLD_SIZE") != "1" || ValueOf(environment_, name, "1") == "1")
      continue;
    std::fprintf(stderr,
                 "hora: WORLD_SIZE=1 overrides %s, so each task is a job of its own. To form one "
                 "job, unset WORLD_SIZE\n",
                 name);
    break;
  }
  if (variables_.launcher == "pmix") environment_.merge(ReadPmixTopology(timeout));
  if (variables_.launcher == "pmix" && !environment_.contains(variables_.size)) {
    const Status error =
        Error(StatusCode::kInvalidArgument,
              "PMIX_RANK is set, but the launcher's PMIx server does not give the job's size. Make "
              "libpmix.so.2 loadable, or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT");
    if (ValueOf(environment_, variables_.rank) != "0") return Fail(error);
    // A program that has initialized MPI without a launcher passes the variable to its children.
    std::fprintf(stderr, "hora: %s. This process runs alone\n", error.message().c_str());
    return SingleRankBootstrap("none");
  }
  const Result<RankTopology> topology = ReadTopology(environment_, variables_);
  if (!topology && ValueOf(environment_, "WORLD_SIZE") == "1" &&
      ValueOf(environment_, "RANK", "0") == "0") {
    return SingleRankBootstrap("none");  // one rank needs no other variable
  }
  if (!topology) {
    ReportInitFailure(topology.error().message());
    return Fail(topology.error());
  }
  if (topology->size == 1) return SingleRankBootstrap(variables_.launcher);
  RaiseDescriptorLimit(topology->size);  // rank 0 may host the bootstrap store
  const Result<std::shared_ptr<BootstrapStore>> store = OpenStore(timeout);
  if (!store) return Fail(store.error());
  auto rendezvous = std::make_unique<Rendezvous>(RendezvousOptions{
      .store = *store, .environment = environment_, .launcher = variables_.launcher});
  Result<Bootstrap> bootstrap = rendezvous->Run(*topology, key_);
  if (bootstrap) rendezvous_ = std::move(rendezvous);
  return bootstrap;
}

void VariableLauncher::PublishError(const std::string& message) {
  if (ValueOf(environment_, variables_.size) == "1") return;
  constexpr Duration kPublishTimeout = std::chrono::seconds(2);
  if (const auto store = OpenStore(kPublishTimeout)) (*store)->PublishError(message);
}

Result<std::shared_ptr<BootstrapStore>> VariableLauncher::OpenStore(Duration timeout) const {
  if (&variables_ == &TorchVariables()) return OpenTcpStore(environment_, timeout);
  const Result<RankTopology> topology = ReadTopology(environment_, variables_);
  const bool has_default_directory = ValueOf(environment_, kRendezvousDirVariable).empty();
  const Result<std::string> job = JobName(environment_, variables_, Ancestors());
  if (topology && !topology->IsSingleHost() && has_default_directory) {
    auto store = OpenPmiStore(environment_, variables_.launcher, job.value_or(""), variables_.rank,
                              *topology, timeout);
    if (!store || *store) return store;
  }
  if (!job) return Fail(job.error());
  FileStoreOptions options{
      .job = *job, .directory = RendezvousDirectory(environment_), .timeout = timeout};
  const Result<std::shared_ptr<BootstrapStore>> store = OpenFileStore(options);
  if (store || !topology || !topology->IsSingleHost() || !has_default_directory) return store;
  // A container may have no home directory.
  options.directory = fmt::format("/tmp/hora-{}", geteuid());
  return OpenFileStore(options);
}

}  // namespace hora::bootstrap
