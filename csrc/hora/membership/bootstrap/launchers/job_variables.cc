#include "hora/membership/bootstrap/launchers/job_variables.h"

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/membership/bootstrap/files.h"

namespace hora::bootstrap {
namespace {

constexpr char kJobIdVariable[] = "HORA_JOB_ID";
constexpr char kTasksPerNode[] = "SLURM_STEP_TASKS_PER_NODE";
constexpr std::string_view kNameCharacters =
    "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-";
constexpr std::int64_t kFirstReservedStep = 0xFFFFFFF0;
constexpr std::string_view kShells[] = {"bash", "sh", "dash", "zsh", "fish", "ksh", "tcsh", "csh"};

enum Source : std::size_t { kTorchrun, kOpenMpi, kMpich, kPmix, kSlurmStep, kSlurm };

// Never destroyed, because a launcher may be used at exit.
const std::vector<JobVariables>& Sources() {
  const auto slurm = [](const char* size) -> JobVariables {
    return {"slurm",
            "srun",
            "SLURM_PROCID",
            size,
            "SLURM_LOCALID",
            "",
            {"SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT", "SLURM_CLUSTER_NAME"},
            {{"SLURM_STEP_ID", "SLURM_STEPID"}, {"SLURM_JOB_ID", "SLURM_JOBID"}}};
  };
  static const auto* const sources = new std::vector<JobVariables>{
      {"torchrun",
       "a launcher such as torchrun",
       "RANK",
       "WORLD_SIZE",
       "LOCAL_RANK",
       "LOCAL_WORLD_SIZE",
       {"MASTER_ADDR", "MASTER_PORT", "GROUP_WORLD_SIZE", "TORCHELASTIC_RUN_ID",
        "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_USE_AGENT_STORE"},
       {}},
      {"openmpi",
       "Open MPI's mpirun",
       "OMPI_COMM_WORLD_RANK",
       "OMPI_COMM_WORLD_SIZE",
       "OMPI_COMM_WORLD_LOCAL_RANK",
       "OMPI_COMM_WORLD_LOCAL_SIZE",
       {"PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "OMPI_MCA_orte_precondition_transports"},
       {{"OMPI_COMM_WORLD_SIZE", "OMPI_MCA_orte_ess_num_procs"},
        {"OMPI_COMM_WORLD_SIZE", "OMPI_WORLD_SIZE"},
        {"OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_WORLD_LOCAL_SIZE"},
        {"PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"}}},
      {"mpich",
       "MPICH's mpirun",
       "PMI_RANK",
       "PMI_SIZE",
       "MPI_LOCALRANKID",
       "MPI_LOCALNRANKS",
       {"I_MPI_HYDRA_UUID", "FLUX_JOB_ID"},
       {}},
      {"pmix",
       "a PMIx launcher",
       "PMIX_RANK",
       "pmix.job.size",  // see ReadPmixTopology
       "pmix.lrank",
       "pmix.local.size",
       {"PMIX_NAMESPACE"},
       {}},
      slurm("SLURM_STEP_NUM_TASKS"),  // with srun -E, SLURM_NTASKS is that of the allocation
      slurm("SLURM_NTASKS")};
  return *sources;
}

Names TopologyNames(const JobVariables& of) {
  return {of.rank, of.size, of.local_rank, of.local_size};
}

// Returns whether srun has started this process. A batch script and the shell of salloc have a
// reserved step id or none.
bool IsSlurmStep(const Environment& environment) {
  const std::string step = ValueOf(environment, "SLURM_STEP_ID");
  const bool is_negative = step.starts_with('-');  // Slurm 26.05 uses -5 and -6
  if (step == "batch" || step == "interactive" || step == "extern" || is_negative ||
      ParseDigits(step).value_or(0) >= kFirstReservedStep) {
    return false;
  }
  const auto has_all = [&](const Names& names) { return Present(environment, names) == names; };
  return has_all({"SLURM_STEP_ID", "SLURM_PROCID"}) ||
         has_all({"SLURM_STEP_NUM_TASKS", "SLURM_STEP_NODELIST"});
}

// Returns the number of tasks on this node, or 0 if Slurm's variables do not give it.
int SlurmLocalSize(const Environment& environment, int size) {
  const std::vector<int> sizes = ParseSlurmCounts(ValueOf(environment, kTasksPerNode), size);
  const auto node = ParseDigits(ValueOf(environment, "SLURM_NODEID")).value_or(size);
  return node < std::ssize(sizes) ? std::min(size, sizes[static_cast<std::size_t>(node)]) : 0;
}

// MPICH has no job id, but every rank descends from a proxy that knows mpirun's address.
Names AddressOfHydra(const std::vector<Ancestor>& ancestors) {
  Names address;
  for (const Ancestor& process : ancestors) {
    const std::vector<std::string>& argv = process.argv;
    if (!address.empty() || !BaseName(argv[0]).starts_with("hydra_")) continue;
    for (const char* flag : {"--control-port", "--upstream-host", "--upstream-port"}) {
      const auto found = std::find(argv.begin(), argv.end() - 1, flag);
      if (found != argv.end() - 1) address.push_back(found[1]);
    }
  }
  return address;
}

// Returns a positive number of at most 7 digits, or 0.
int ParseSlurmCount(std::string_view text) {
  if (text.size() > 7 || text.starts_with('0')) return 0;
  return static_cast<int>(ParseDigits(text).value_or(0));
}

}  // namespace

const JobVariables& TorchVariables() { return Sources()[kTorchrun]; }

const JobVariables* FindJobVariables(const Environment& environment) {
  const auto has_any = [&](const Names& names) { return !Present(environment, names).empty(); };
  const Names complete{"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"};
  if (Present(environment, complete) == complete || ValueOf(environment, "WORLD_SIZE") == "1") {
    return &TorchVariables();
  }
  if (has_any(TopologyNames(Sources()[kOpenMpi]))) return &Sources()[kOpenMpi];
  // srun may set PMI_RANK too.
  if (has_any({"MPI_LOCALRANKID", "MPI_LOCALNRANKS"}) ||
      (has_any({"PMI_RANK"}) && !has_any({"SLURM_PROCID"}))) {
    return &Sources()[kMpich];
  }
  // If srun has started the daemons of a PMIx launcher, the ranks inherit Slurm's variables.
  const bool is_of_srun = ValueOf(environment, "PMIX_NAMESPACE", "slurm.").starts_with("slurm.");
  if (has_any({"PMIX_RANK"}) && !is_of_srun) return &Sources()[kPmix];
  if (IsSlurmStep(environment))
    return &Sources()[has_any({"SLURM_STEP_NUM_TASKS"}) ? kSlurmStep : kSlurm];
  return has_any(TopologyNames(TorchVariables())) ? &TorchVariables() : nullptr;
}

Names AllJobVariables() {
  Names names{kJobIdVariable, kTasksPerNode, "SLURM_NODEID", "SLURM_STEP_NODELIST"};
  for (const JobVariables& source : Sources()) {
    names = Concatenate(Concatenate(std::move(names), TopologyNames(source)), source.job);
    for (const auto& [name, duplicate] : source.duplicates) names.push_back(duplicate);
  }
  std::erase(names, "");
  return names;
}

Result<RankTopology> ReadTopology(const Environment& environment, const JobVariables& variables) {
  // The error lists every variable that must be unset for a single process.
  Names names = Present(environment, {variables.local_rank, variables.local_size});
  names = Concatenate({variables.rank, variables.size}, names);
  if (&variables == &TorchVariables()) names = Concatenate(names, {"MASTER_ADDR", "MASTER_PORT"});
  Status status = RequireAll(environment, names, variables.command);
  if (!status.ok()) return Fail(status);
  const Result<int> size = ReadInt(environment, variables.size, 1, kMaxSize);
  if (!size) return Fail(size.error());
  const Result<int> rank = ReadInt(environment, variables.rank, 0, *size - 1);
  if (!rank) return Fail(rank.error());
  auto duplicates = variables.duplicates;
  duplicates.insert(duplicates.end(), {{"RANK", variables.rank}, {"WORLD_SIZE", variables.size}});
  for (const auto& [name, duplicate] : duplicates) {
    const std::string value = ValueOf(environment, name),
                      other = ValueOf(environment, duplicate, value);
    if (!environment.contains(name) || value == other) continue;
    return Fail(
        Error(StatusCode::kInvalidArgument,
              "{}={} contradicts {}={}: under {}, both have the same value. Correct or unset {}",
              name, Quote(value), duplicate, Quote(other), variables.command, name));
  }
  Result<int> local_size = variables.launcher == "slurm" ? SlurmLocalSize(environment, *size) : 0;
  if (environment.contains(variables.local_size))
    local_size = ReadInt(environment, variables.local_size, 1, *size);
  if (!local_size) return Fail(local_size.error());
  if (*local_size == 0 || !environment.contains(variables.local_rank))
    return RankTopology{.rank = *rank, .size = *size};
  const Result<int> local_rank = ReadInt(environment, variables.local_rank, 0, *local_size - 1);
  if (!local_rank) return Fail(local_rank.error());
  return RankTopology{
      .rank = *rank, .size = *size, .local_rank = *local_rank, .local_size = *local_size};
}

Result<std::string> JobName(const Environment& environment, const JobVariables& variables,
                            const std::vector<Ancestor>& ancestors) {
  if (environment.contains(kJobIdVariable)) {
    const std::string id = ValueOf(environment, kJobIdVariable);
    if (!id.empty() && id.size() <= 64 && id.find_first_not_of(kNameCharacters) == id.npos) {
      return variables.launcher + "-" + id;
    }
    return Fail(Error(StatusCode::kInvalidArgument, "{}={} is not 1 to 64 letters, digits, - and _",
                      kJobIdVariable, Quote(id)));
  }
  Names values;
  for (const std::string& name : variables.job) values.push_back(ValueOf(environment, name));
  if (StrJoin(values, "").empty()) values = AddressOfHydra(ancestors);
  std::uint64_t hash = 0;
  for (const std::string& value : values) hash = HashCombine(hash, value);
  if (!values.empty()) return fmt::format("{}-{:016x}", variables.launcher, hash);
  return Fail(Error(
      StatusCode::kInvalidArgument,
      "cannot identify the job of {}: none of {} is set. Set HORA_JOB_ID to a unique value for "
      "each job: mpirun -x HORA_JOB_ID=$RANDOM$RANDOM … (MPICH: -genv HORA_JOB_ID …)",
      variables.command, StrJoin(variables.job)));
}

bool IsInteractiveShell(const Environment& environment, const std::vector<Ancestor>& ancestors) {
  const auto is_operand = [](const std::string& text) { return !text.empty() && text[0] != '-'; };
  const auto is_interactive = [&](const Ancestor& process) {
    return std::ranges::count(kShells, process.name) > 0 &&
           std::none_of(process.argv.begin() + 1, process.argv.end(), is_operand);
  };
  return environment.contains("SLURM_PTY_PORT") && std::ranges::any_of(ancestors, is_interactive);
}

std::vector<int> ParseSlurmCounts(std::string_view text, int limit) {
  std::vector<int> counts;
  for (const std::string& part : Split(text, ',')) {
    const std::size_t opening = part.ends_with(')') ? part.find("(x") : part.npos;
    const int count = ParseSlurmCount(part.substr(0, opening));
    const int repeats = opening == part.npos
                            ? 1
                            : ParseSlurmCount(part.substr(opening + 2, part.size() - opening - 3));
    if (count == 0 || repeats == 0 || std::ssize(counts) + repeats > limit) return {};
    counts.insert(counts.end(), static_cast<std::size_t>(repeats), count);
  }
  return counts;
}

}  // namespace hora::bootstrap
