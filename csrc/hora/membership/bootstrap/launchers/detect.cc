#include "hora/membership/bootstrap/launchers/detect.h"

#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/launchers/horarun_launcher.h"
#include "hora/membership/bootstrap/launchers/mpi_launchers.h"
#include "hora/membership/bootstrap/launchers/slurm_launcher.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/rendezvous/local_error_store.h"

namespace hora::bootstrap {
namespace {

// Ray and Spark pass the endpoint in this variable. The second name is that of earlier releases.
Names ClusterTaskVariables() { return {"HORA_RENDEZVOUS_ENDPOINT", "HORA_MEETING"}; }

// The fallback for a process that was started directly: a job with one rank.
class NoLauncher final : public Launcher {
  Result<Bootstrap> FirstBootstrap(Duration /*timeout*/) override {
    return SingleRankBootstrap("none");
  }

  // This process may be a rank whose launcher variables were removed.
  void PublishError(const std::string& message) override {
    if (!bootstrap_) LocalErrorStore(SingleJobDaemon(Ancestors())).PublishError(message);
  }
};

// A launcher whose ranks can rendezvous only through the Python package.
class PythonOnlyLauncher final : public Launcher {
 public:
  explicit PythonOnlyLauncher(Environment environment) : environment_(std::move(environment)) {}

 private:
  Result<Bootstrap> FirstBootstrap(Duration /*timeout*/) override {
    if (ValueOf(environment_, "WORLD_SIZE") == "1") return SingleRankBootstrap("none");
    const Names names = Concatenate(TorchTopologyVariables(), ClusterTaskVariables());
    return Fail(Error(StatusCode::kInvalidArgument,
                      "{} set, as under torchrun, Ray and Spark, whose ranks need hora's Python "
                      "package. Start this program with horarun, mpirun or srun, or unset these "
                      "variables for a single process",
                      StrJoin(Present(environment_, names))));
  }

  const Environment environment_;
};

}  // namespace

std::string_view DetectLauncher(const Environment& environment) {
  // A rank of horarun, or a task of Ray or Spark, may itself have started another launcher.
  const bool is_torchrun = environment.contains("TORCHELASTIC_RUN_ID");
  const bool is_task = !Present(environment, ClusterTaskVariables()).empty() && !is_torchrun;
  if (environment.contains(HorarunLauncher::kSocketVariable) ||
      (ValueOf(environment, HorarunLauncher::kLauncherVariable) == "horarun" && !is_torchrun &&
       !is_task)) {
    return "horarun";
  }
  if (is_task) return "caller";
  if (!Present(environment, TorchTopologyVariables()).empty()) return "torchrun";
  if (OpenMpiLauncher::Matches(environment)) return "openmpi";
  if (MpichLauncher::Matches(environment)) return "mpich";
  return SlurmLauncher::Matches(environment) ? "slurm" : "none";
}

std::unique_ptr<Launcher> CreateLauncher(const Environment& environment) {
  const std::string_view name = DetectLauncher(environment);
  if (name == "horarun") return std::make_unique<HorarunLauncher>(environment);
  if (name == "openmpi") return std::make_unique<OpenMpiLauncher>(environment, Ancestors());
  if (name == "mpich") return std::make_unique<MpichLauncher>(environment, Ancestors());
  if (name == "slurm") return std::make_unique<SlurmLauncher>(environment, Ancestors());
  if (name == "none") return std::make_unique<NoLauncher>();
  return std::make_unique<PythonOnlyLauncher>(environment);
}

std::vector<std::string> JobVariables() {
  return Concatenate(Concatenate(FileLauncher::Variables(), OpenMpiLauncher::Variables()),
                     Concatenate(MpichLauncher::Variables(), SlurmLauncher::Variables()));
}

}  // namespace hora::bootstrap
