// Ranks started by the mpirun of Open MPI, MPICH or Intel MPI.
//
// Only the launcher's variables are used, so no MPI library needs to be installed.
#pragma once

#include <optional>
#include <string>

#include "hora/membership/bootstrap/launchers/file_launcher.h"

namespace hora::bootstrap {

// Open MPI's mpirun.
class OpenMpiLauncher final : public FileLauncher {
 public:
  using FileLauncher::FileLauncher;

  static bool Matches(const Environment& environment);
  static Names Variables();

  Result<std::optional<RankTopology>> PartialTopology() const override;
  Result<std::string> JobName(const Environment& environment) const override;

 private:
  std::string Name() const override { return "openmpi"; }
  std::string NumberingHint() const override { return "use mpirun --map-by slot"; }
  Environment FallbackEnvironment() const override;
  std::string DaemonNamespace() const;
};

// The mpirun of MPICH or Intel MPI, or another PMI-1 launcher such as Flux.
class MpichLauncher final : public FileLauncher {
 public:
  using FileLauncher::FileLauncher;

  static bool Matches(const Environment& environment);
  static Names Variables();

  Result<std::optional<RankTopology>> PartialTopology() const override;
  Result<std::string> JobName(const Environment& environment) const override;

 private:
  std::string Name() const override { return "mpich"; }
  std::string NumberingHint() const override {
    return "use mpirun -hosts h1:2,h2:2, without a -ppn or machine file that interleaves";
  }
};

}  // namespace hora::bootstrap
