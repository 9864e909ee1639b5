#include "hora/membership/bootstrap/launchers/mpi_launchers.h"

#include <algorithm>
#include <cstdint>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/membership/bootstrap/files.h"

namespace hora::bootstrap {
namespace {

constexpr char kOpenMpirun[] = "Open MPI's mpirun";
constexpr char kPmixNamespace[] = "PMIX_NAMESPACE";
constexpr char kOrteJobId[] = "OMPI_MCA_ess_base_jobid";
// The value is "NAMESPACE.0;tcp4://...", in the same job family as the ranks.
constexpr char kDaemonUri[] = "PMIX_SERVER_URI2";
// Variables that should have equal values: two pairs for Open MPI 4, and two for Open MPI 5.
constexpr std::pair<const char*, const char*> kOpenMpiDuplicates[] = {
    {"OMPI_COMM_WORLD_SIZE", "OMPI_MCA_orte_ess_num_procs"},
    {kPmixNamespace, kOrteJobId},
    {"OMPI_COMM_WORLD_SIZE", "OMPI_WORLD_SIZE"},
    {"OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_WORLD_LOCAL_SIZE"}};

Names OpenMpiTopologyVariables() {
  return {"OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK",
          "OMPI_COMM_WORLD_LOCAL_SIZE"};
}

Names OpenMpiJobVariables() {
  return {kPmixNamespace, kOrteJobId, "OMPI_MCA_orte_precondition_transports"};
}

Names PmiVariables() { return {"PMI_RANK", "PMI_SIZE"}; }
Names MpichLocalVariables() { return {"MPI_LOCALRANKID", "MPI_LOCALNRANKS"}; }
Names MpichJobVariables() { return {"I_MPI_HYDRA_UUID", "FLUX_JOB_ID"}; }  // Intel MPI and Flux

// Returns the part of a namespace, such as "prterun-host-1@2", that identifies the mpirun.
std::string JobFamily(const std::string& name) {
  if (const std::optional<std::int64_t> number = ParseDigits(name)) {
    return std::to_string(*number >> 16);
  }
  return name.substr(0, name.find('@'));
}

std::string HashedJobName(std::string_view launcher, const std::vector<std::string>& values) {
  std::uint64_t hash = 0;
  for (const std::string& value : values) hash = HashCombine(hash, value);
  return fmt::format("{}-{:016x}", launcher, hash);
}

Status UnknownJob(std::string_view cause) {
  return Error(StatusCode::kInvalidArgument,
               "cannot identify the mpirun job: {}. Set HORA_JOB_ID to a unique value for each "
               "job: mpirun -x HORA_JOB_ID=$RANDOM$RANDOM … (MPICH: -genv HORA_JOB_ID …)",
               cause);
}

}  // namespace

bool OpenMpiLauncher::Matches(const Environment& environment) {
  return !Present(environment, OpenMpiTopologyVariables()).empty();
}

Names OpenMpiLauncher::Variables() {
  Names names = Concatenate(OpenMpiTopologyVariables(), OpenMpiJobVariables());
  names.emplace_back(kDaemonUri);
  for (const auto& [name, duplicate] : kOpenMpiDuplicates) names.emplace_back(duplicate);
  return names;
}

Result<std::optional<RankTopology>> OpenMpiLauncher::PartialTopology() const {
  Status status = RequireAll(environment_, OpenMpiTopologyVariables(), kOpenMpirun);
  if (!status.ok()) return Fail(status);
  const Result<RankTopology> topology = ReadTopology(environment_, OpenMpiTopologyVariables());
  if (!topology) return Fail(topology.error());
  for (const auto& [name, duplicate] : kOpenMpiDuplicates) {
    status = RequireEqual(environment_, name, duplicate, kOpenMpirun);
    if (!status.ok()) return Fail(status);
  }
  const std::string daemon = DaemonNamespace();
  if (daemon.empty()) return *topology;
  status = RequireAll(environment_, {kDaemonUri, kPmixNamespace}, kOpenMpirun);
  if (!status.ok()) return Fail(status);
  const std::string own = ValueOf(environment_, kPmixNamespace);
  if (JobFamily(own) == JobFamily(daemon)) return *topology;
  return Fail(Error(StatusCode::kInvalidArgument,
                    "{}={} does not belong to the mpirun whose daemon is {} ({})", kPmixNamespace,
                    Quote(own), Quote(daemon), kDaemonUri));
}

// Returns a hash of the job's PMIx identifiers.
Result<std::string> OpenMpiLauncher::JobName(const Environment& environment) const {
  std::vector<std::string> values;
  for (const std::string& name : OpenMpiJobVariables())
    values.push_back(ValueOf(environment, name));
  if (!StrJoin(values, "").empty()) return HashedJobName(Name(), values);
  return Fail(UnknownJob(fmt::format("none of {} is set", StrJoin(OpenMpiJobVariables()))));
}

Environment OpenMpiLauncher::FallbackEnvironment() const {
  Environment environment = environment_;
  if (environment.contains(kOrteJobId)) {
    environment[kPmixNamespace] = ValueOf(environment_, kOrteJobId);
  } else if (const std::string daemon = DaemonNamespace(); daemon.find('@') != daemon.npos) {
    environment[kPmixNamespace] = JobFamily(daemon) + "@1";  // wrong only after MPI_Comm_spawn
  }
  return environment;
}

std::string OpenMpiLauncher::DaemonNamespace() const {
  const std::string daemon = Split(ValueOf(environment_, kDaemonUri), ';')[0];
  const std::size_t dot = daemon.rfind('.');
  return dot == daemon.npos ? "" : daemon.substr(0, dot);
}

bool MpichLauncher::Matches(const Environment& environment) {
  // Under Slurm, srun sets PMI_RANK too.
  return !Present(environment, MpichLocalVariables()).empty() ||
         (environment.contains("PMI_RANK") && !environment.contains("SLURM_PROCID"));
}

Names MpichLauncher::Variables() {
  return Concatenate(Concatenate(PmiVariables(), MpichLocalVariables()), MpichJobVariables());
}

Result<std::optional<RankTopology>> MpichLauncher::PartialTopology() const {
  // Plain PMI-1 launchers do not provide the local rank and size.
  const bool has_local = !Present(environment_, MpichLocalVariables()).empty();
  const Names names = Concatenate(PmiVariables(), has_local ? MpichLocalVariables() : Names());
  if (Status status = RequireAll(environment_, names, "MPICH's mpirun"); !status.ok()) {
    return Fail(status);
  }
  const Result<RankTopology> topology = ReadTopology(environment_, names);
  if (!topology) return Fail(topology.error());
  return *topology;
}

// Returns a hash of the job id or, because MPICH has none, of mpirun's address.
Result<std::string> MpichLauncher::JobName(const Environment& environment) const {
  for (const std::string& name : MpichJobVariables()) {
    const std::string job_id = ValueOf(environment, name);
    if (!job_id.empty()) return HashedJobName(Name(), {job_id});
  }
  // Every rank descends from a proxy that knows the address.
  for (const Ancestor& process : ancestors_) {
    const std::vector<std::string>& argv = process.argv;
    if (!BaseName(argv[0]).starts_with("hydra_")) continue;
    std::vector<std::string> address;
    for (const char* flag : {"--control-port", "--upstream-host", "--upstream-port"}) {
      const auto found = std::find(argv.begin(), argv.end() - 1, flag);
      if (found != argv.end() - 1) address.push_back(found[1]);
    }
    if (!address.empty()) return HashedJobName(Name(), address);
  }
  return Fail(UnknownJob("no ancestor of this process is an mpirun proxy (hydra_…)"));
}

}  // namespace hora::bootstrap
