// Detects the launcher that started this process.
#pragma once

#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/launchers/launcher.h"

namespace hora::bootstrap {

// Returns the first launcher whose variables are present, even if they are invalid:
//
// 1. "horarun" sends the bootstrap over an inherited socket.
// 2. "caller" (Ray and Spark) passes the address of a store.
// 3. "torchrun": the ranks rendezvous in PyTorch's TCPStore.
// 4. "openmpi", "mpich" and "slurm": the ranks rendezvous in a shared directory.
// 5. "none": the job has one rank.
std::string_view DetectLauncher(const Environment& environment);

// Returns that launcher. Never blocks. Only the Python package implements "caller" and "torchrun";
// here, their Connect fails with advice unless the job has one rank.
std::unique_ptr<Launcher> CreateLauncher(const Environment& environment = ProcessEnvironment());

// Returns the variables of MPI and Slurm. A change to any of them selects a different job.
std::vector<std::string> JobVariables();

}  // namespace hora::bootstrap
