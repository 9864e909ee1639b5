// Detects the launcher that started this process.
#pragma once

#include <memory>

#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/launchers/launcher.h"

namespace hora::bootstrap {

// Returns the first launcher whose variables are present, even if they are invalid. Never blocks.
//
// 1. horarun sends the bootstrap over an inherited socket.
// 2. The driver of Ray or Spark passes the address of a store.
// 3. torchrun, mpirun, srun and PMIx give a rank and a size; see FindJobVariables.
// 4. Without a launcher, the job has one rank.
std::unique_ptr<Launcher> CreateLauncher(const Environment& environment = ProcessEnvironment());

// Returns the names of the variables that select the launcher and its job.
Names LauncherVariables();

}  // namespace hora::bootstrap
