// Ranks whose launcher only sets variables: torchrun, mpirun, srun, or a script of the user.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "hora/membership/bootstrap/launchers/job_variables.h"
#include "hora/membership/bootstrap/launchers/launcher.h"
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"

namespace hora::bootstrap {

// Needs a rank, a size and a bootstrap store through which the ranks reach rank 0. The Rendezvous
// finds everything else.
class VariableLauncher final : public Launcher {
 public:
  // `variables` must outlive the launcher. `key` is a job key that all ranks already have.
  VariableLauncher(Environment environment, const JobVariables& variables,
                   std::optional<JobKey> key = std::nullopt);

  void FinishRendezvous() override;

 private:
  Result<Bootstrap> FirstBootstrap(Duration timeout) override;
  void PublishError(const std::string& message) override;
  Result<std::shared_ptr<BootstrapStore>> OpenStore(Duration timeout) const;

  Environment environment_;
  const JobVariables& variables_;
  const std::optional<JobKey> key_;
  std::unique_ptr<Rendezvous> rendezvous_;  // set once the rendezvous has given a bootstrap
};

}  // namespace hora::bootstrap
