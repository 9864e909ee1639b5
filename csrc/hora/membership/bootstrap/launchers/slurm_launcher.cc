#include "hora/membership/bootstrap/launchers/slurm_launcher.h"

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <numeric>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/utf8.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"

namespace hora::bootstrap {
namespace {

constexpr char kStepId[] = "SLURM_STEP_ID";
constexpr char kSlurmJobId[] = "SLURM_JOB_ID";
constexpr char kProcId[] = "SLURM_PROCID";
constexpr char kNodeId[] = "SLURM_NODEID";
constexpr char kTasksPerNode[] = "SLURM_STEP_TASKS_PER_NODE";
constexpr char kStepTasks[] = "SLURM_STEP_NUM_TASKS";
constexpr char kRestartCount[] = "SLURM_RESTART_COUNT";
// srun sets both names of each pair.
constexpr std::pair<const char*, const char*> kLegacyNames[] = {{kStepId, "SLURM_STEPID"},
                                                                {kSlurmJobId, "SLURM_JOBID"}};
constexpr std::int64_t kMaxSlurmId = 0xFFFFFFFF;
constexpr std::int64_t kFirstReservedStep = 0xFFFFFFF0;
constexpr std::string_view kShells[] = {"bash", "sh", "dash", "zsh", "fish", "ksh", "tcsh", "csh"};

Names TaskVariables() {
  return {kStepId, kProcId, "SLURM_NTASKS", "SLURM_LOCALID", kNodeId, kTasksPerNode, kSlurmJobId};
}

// sbatch and salloc do not set these.
Names SrunOnlyVariables() { return {kStepTasks, "SLURM_STEP_NODELIST"}; }

bool HasSrunOnlyVariables(const Environment& environment) {
  return Present(environment, SrunOnlyVariables()) == SrunOnlyVariables();
}

// Returns whether `step` is the id of the batch script, an interactive shell or the like.
bool IsReservedStep(std::string_view step) {
  if (step.starts_with('-')) {  // Slurm 26.05 uses -5 and -6
    const std::int64_t number = ParseDigits(step.substr(1)).value_or(0);
    return number >= 2 && number <= 16;
  }
  const std::int64_t number = ParseDigits(step).value_or(0);
  return step == "batch" || step == "interactive" || step == "extern" ||
         (number >= kFirstReservedStep && number <= kMaxSlurmId);
}

// Returns a positive number of at most 7 digits, or 0.
int ParseSlurmCount(std::string_view text) {
  if (text.size() > 7 || text.starts_with('0')) return 0;
  return static_cast<int>(ParseDigits(text).value_or(0));
}

}  // namespace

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

Result<std::vector<int>> TasksPerNode(std::string_view text, int size) {
  std::vector<int> sizes = ParseSlurmCounts(text, size);
  if (std::accumulate(sizes.begin(), sizes.end(), std::int64_t{0}) == size) return sizes;
  return Fail(Error(StatusCode::kInvalidArgument,
                    "{}={} is not a list of numbers, such as 2(x3),1, that adds up to {} tasks "
                    "(SLURM_NTASKS)",
                    kTasksPerNode, Quote(Utf8Prefix(text, 100)), size));
}

bool SlurmLauncher::Matches(const Environment& environment) {
  return environment.contains(kStepId) || HasSrunOnlyVariables(environment);
}

Names SlurmLauncher::Variables() {
  Names names = Concatenate(TaskVariables(), SrunOnlyVariables());
  names.emplace_back(kRestartCount);
  for (const auto& [name, legacy] : kLegacyNames) names.emplace_back(legacy);
  return names;
}

Result<std::optional<RankTopology>> SlurmLauncher::PartialTopology() const {
  const Result<bool> is_step = IsStep();
  if (!is_step) return Fail(is_step.error());
  if (!*is_step || IsInteractiveShell()) return std::nullopt;
  if (Status status = RequireTaskVariables(); !status.ok()) return Fail(status);
  // With srun -E, SLURM_NTASKS is that of the whole allocation.
  Result<RankTopology> topology = ReadTopology(
      environment_, {kProcId, environment_.contains(kStepTasks) ? kStepTasks : "SLURM_NTASKS"});
  if (!topology) return Fail(topology.error());
  const auto sizes = TasksPerNode(ValueOf(environment_, kTasksPerNode), topology->size);
  if (!sizes) return Fail(sizes.error());
  for (const auto& [name, legacy] : kLegacyNames) {
    if (Status status = RequireEqual(environment_, name, legacy, "srun"); !status.ok()) {
      return Fail(status);
    }
  }
  const HostLayout layout(*sizes);
  const Result<int> node = ReadInt(environment_, kNodeId, 0, layout.hosts() - 1);
  if (!node) return Fail(node.error());
  topology->local_size = layout.size_of(*node);
  const Result<int> local = ReadInt(environment_, "SLURM_LOCALID", 0, topology->local_size - 1);
  if (!local) return Fail(local.error());
  topology->local_rank = *local;
  return *topology;
}

Result<std::string> SlurmLauncher::JobName(const Environment& environment) const {
  if (Status status = RequireAll(environment, {kStepId, kSlurmJobId}, "srun"); !status.ok()) {
    return Fail(status);
  }
  std::vector<std::int64_t> ids;
  for (const auto& [name, lowest] :
       {std::pair(+kSlurmJobId, 1), {kStepId, 0}, {kRestartCount, 0}}) {
    const auto id = ParseVariable(name, ValueOf(environment, name, "0"), lowest, kMaxSlurmId);
    if (!id) return Fail(id.error());
    ids.push_back(*id);
  }
  std::string cluster = ValueOf(environment, "SLURM_CLUSTER_NAME").substr(0, 64);
  std::ranges::replace_if(
      cluster, [](char each) { return kNameCharacters.find(each) == std::string_view::npos; }, '_');
  return fmt::format("slurm-{}-{}", cluster, StrJoin(ids, "."));
}

bool SlurmLauncher::IsInteractiveShell() const {
  const auto is_operand = [](const std::string& text) { return !text.empty() && text[0] != '-'; };
  const auto is_interactive = [&](const Ancestor& process) {
    return std::ranges::count(kShells, process.name) > 0 &&
           std::none_of(process.argv.begin() + 1, process.argv.end(), is_operand);
  };
  if (!environment_.contains("SLURM_PTY_PORT") ||
      std::ranges::none_of(ancestors_, is_interactive)) {
    return false;
  }
  std::fputs(
      "hora: the shell of srun --pty is one task, so this is a single process; to start more "
      "ranks, use horarun, or srun outside of this shell\n",
      stderr);
  return true;
}

Environment SlurmLauncher::FallbackEnvironment() const {
  Environment environment = environment_;
  for (const auto& [name, legacy] : kLegacyNames) {
    if (environment.contains(legacy)) environment[name] = ValueOf(environment_, legacy);
  }
  // Treat an invalid count as 0.
  if (!ParseDigits(ValueOf(environment, kRestartCount))) environment.erase(kRestartCount);
  return environment;
}

Status SlurmLauncher::CheckJob(const std::string& job, LocalErrorStore& local_errors) const {
  // Without an explicit id, a step runs exactly one job.
  if (environment_.contains(kJobIdVariable)) return Status::Ok();
  return local_errors.CheckSameJob(fmt::format(
      "job {} in {}", job, ValueOf(environment_, kRendezvousDirVariable, "the home directory")));
}

// PartialTopology has validated the variables.
Status SlurmLauncher::CheckNumbering(const RankTopology& topology) const {
  const HostLayout layout(ParseSlurmCounts(ValueOf(environment_, kTasksPerNode), topology.size));
  const int node = ReadInt(environment_, kNodeId, 0, layout.hosts() - 1).value_or(0);
  const int expected = layout.first_of(node) + topology.local_rank;
  if (topology.rank == expected) return Status::Ok();
  return Error(StatusCode::kInvalidArgument,
               "ranks must be numbered host by host: SLURM_PROCID={} is task {} of node {}, which "
               "would be rank {}: {}",
               topology.rank, topology.local_rank, node, expected, NumberingHint());
}

Result<bool> SlurmLauncher::IsStep() const {
  const std::string step = ValueOf(environment_, kStepId);
  if (IsReservedStep(step)) return false;
  if (!environment_.contains(kStepId) || !environment_.contains(kProcId)) {
    if (HasSrunOnlyVariables(environment_)) return Fail(RequireTaskVariables());
    return false;
  }
  const Result<std::int64_t> id = ParseVariable(kStepId, step, 0, kMaxSlurmId);
  if (!id) return Fail(id.error());
  return true;
}

// The error includes the variables that only srun sets, so that it lists every variable to unset.
Status SlurmLauncher::RequireTaskVariables() const {
  return RequireAll(environment_,
                    Concatenate(TaskVariables(), Present(environment_, SrunOnlyVariables())),
                    "srun");
}

}  // namespace hora::bootstrap
