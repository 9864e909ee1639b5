// The base class for mpirun and srun, whose ranks rendezvous through a shared directory.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/launchers/launcher.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/rendezvous/local_error_store.h"
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"

namespace hora::bootstrap {

inline constexpr char kJobIdVariable[] = "HORA_JOB_ID";
// The characters that the name of a job may take from a variable.
inline constexpr std::string_view kNameCharacters =
    "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-";

// A launcher that only sets variables. Its ranks agree on an endpoint in a FileStore.
class FileLauncher : public Launcher {
 public:
  FileLauncher(Environment environment, std::vector<Ancestor> ancestors);

  // Returns the variables of hora that select the job.
  static Names Variables();

  // Returns the partial topology, or nullopt if this process is not a rank. Fails if a variable is
  // missing, invalid or contradicts another.
  virtual Result<std::optional<RankTopology>> PartialTopology() const = 0;
  // Returns a name that is unique to the job. Fails if there is none.
  virtual Result<std::string> JobName(const Environment& environment) const = 0;

  std::string PeerInitError() override;
  void FinishRendezvous() override;

 protected:
  virtual std::string Name() const = 0;
  // Returns the option that numbers the ranks host by host.
  virtual std::string NumberingHint() const = 0;
  // Returns the environment with the job id from a fallback variable, for error reports.
  virtual Environment FallbackEnvironment() const { return environment_; }
  // Fails if other local ranks of this launcher use a different `job`.
  virtual Status CheckJob(const std::string& /*job*/, LocalErrorStore& /*local_errors*/) const {
    return Status::Ok();
  }
  // Fails if the variables show that the ranks are not numbered host by host.
  virtual Status CheckNumbering(const RankTopology& /*topology*/) const { return Status::Ok(); }

  const Environment environment_;
  const std::vector<Ancestor> ancestors_;

 private:
  Result<Bootstrap> FirstBootstrap(Duration timeout) override;
  void PublishError(const std::string& message) override;
  Result<std::unique_ptr<Rendezvous>> OpenRendezvous(Duration timeout) const;
  Result<std::string> StoreName(const Environment& environment) const;

  std::unique_ptr<Rendezvous> rendezvous_;  // set once the rendezvous has given a bootstrap
};

}  // namespace hora::bootstrap
