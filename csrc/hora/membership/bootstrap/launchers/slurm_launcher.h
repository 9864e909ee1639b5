// Ranks started by srun, as the tasks of a Slurm job step.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/membership/bootstrap/launchers/file_launcher.h"

namespace hora::bootstrap {

// Parses "2(x3),1" as {2, 2, 2, 1}. Accepts untrusted input. Returns no counts if `text` is invalid
// or has more than `limit`.
std::vector<int> ParseSlurmCounts(std::string_view text, int limit);

// Parses SLURM_STEP_TASKS_PER_NODE. Fails unless it adds up to `size`.
Result<std::vector<int>> TasksPerNode(std::string_view text, int size);

// Slurm's srun. A batch script and the shell of salloc or `srun --pty` are single ranks.
class SlurmLauncher final : public FileLauncher {
 public:
  using FileLauncher::FileLauncher;

  static bool Matches(const Environment& environment);
  static Names Variables();

  Result<std::optional<RankTopology>> PartialTopology() const override;
  // The name changes when the job is requeued.
  Result<std::string> JobName(const Environment& environment) const override;

  // Returns whether the command was typed into `srun --pty bash`, and warns if so.
  bool IsInteractiveShell() const;

 private:
  std::string Name() const override { return "slurm"; }
  std::string NumberingHint() const override {
    return "use srun --distribution=block (-m block; not cyclic, plane or arbitrary)";
  }
  Environment FallbackEnvironment() const override;
  Status CheckJob(const std::string& job, LocalErrorStore& local_errors) const override;
  Status CheckNumbering(const RankTopology& topology) const override;
  Result<bool> IsStep() const;
  Status RequireTaskVariables() const;
};

}  // namespace hora::bootstrap
