// The key-value services of mpirun and srun, which pass one value from rank 0 to the other ranks.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/stop_detection.h"
#include "hora/membership/bootstrap/environment.h"

namespace hora::bootstrap {

// One rank's part in a broadcast. All ranks must take part in the same broadcasts.
struct PmiBroadcast {
  int rank = 0;
  int size = 0;
  std::string key;    // new for each broadcast of a process
  std::string value;  // only on rank 0: at most 900 characters, without spaces and "="
};

// Blocks until all ranks have called it, and returns the value of rank 0. Returns "" if the service
// does not work, and nullopt at the deadline or if a CancellationScope ends the wait. The program
// may initialize MPI before or afterwards. Not thread-safe.
using PmiService = std::optional<std::string> (*)(const Environment&, const PmiBroadcast&,
                                                  RunningDeadline&);

// Returns the values that the PMIx server has for this rank's topology, by their PMIx keys.
Environment ReadPmixTopology(Duration timeout);

// Returns the services that `launcher` (see JobVariables) offers, in order of preference.
std::vector<PmiService> FindPmiServices(const Environment& environment, std::string_view launcher);

}  // namespace hora::bootstrap
