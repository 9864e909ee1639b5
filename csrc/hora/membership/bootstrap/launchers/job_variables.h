// The variables by which torchrun, mpirun and srun describe a rank.
#pragma once

#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/processes.h"

namespace hora::bootstrap {

// The variables of one launcher. Only `rank` and `size` are required.
struct JobVariables {
  std::string launcher;  // the value for Bootstrap::launcher
  std::string command;   // the launcher's name in messages
  std::string rank, size, local_rank, local_size;
  Names job;  // together, these distinguish the launcher's jobs
  std::vector<std::pair<std::string, std::string>> duplicates;  // equal if both are set
};

// The variables of torchrun and of PyTorch's env://.
const JobVariables& TorchVariables();

// Returns the variables that describe this process, even if they are invalid, or null if there are
// none. Those of torchrun have priority if they are complete, because srun may start torchrun.
const JobVariables* FindJobVariables(const Environment& environment);

// Returns the names of all variables. A change to any of them selects a different job.
Names AllJobVariables();

// Returns the rank, the size and, if both are set, the local rank and the local size. Fails if a
// variable is missing or invalid, or contradicts another.
Result<RankTopology> ReadTopology(const Environment& environment, const JobVariables& variables);

// Returns a file name that is unique to a job of mpirun or srun, and changes if it is requeued.
Result<std::string> JobName(const Environment& environment, const JobVariables& variables,
                            const std::vector<Ancestor>& ancestors);

// Returns whether the command was typed into `srun --pty bash`.
bool IsInteractiveShell(const Environment& environment, const std::vector<Ancestor>& ancestors);

// Parses "2(x3),1" as {2, 2, 2, 1}. Accepts untrusted input. Returns no counts if `text` is invalid
// or has more than `limit`.
std::vector<int> ParseSlurmCounts(std::string_view text, int limit);

}  // namespace hora::bootstrap
