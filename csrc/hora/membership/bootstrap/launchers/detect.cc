#include "hora/membership/bootstrap/launchers/detect.h"

#include <cstdint>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/launchers/horarun_launcher.h"
#include "hora/membership/bootstrap/launchers/variable_launcher.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {
namespace {

// Ray and Spark pass the endpoint in this variable. The second name is that of earlier releases.
Names ClusterTaskVariables() { return {"HORA_RENDEZVOUS_ENDPOINT", "HORA_MEETING"}; }

class NoLauncher final : public Launcher {
  Result<Bootstrap> FirstBootstrap(Duration /*timeout*/) override {
    return SingleRankBootstrap("none");
  }
};

// A task of Ray or Spark. Its variable has the store's address and then the size of each host.
class ClusterTaskLauncher final : public Launcher {
 public:
  explicit ClusterTaskLauncher(Environment environment) : environment_(std::move(environment)) {}

  // The peers can be reached only at the endpoint.
  void ReportInitFailure(std::string_view cause) override {
    if (Connect(Duration::zero())) Launcher::ReportInitFailure(cause);
  }

 private:
  Result<Bootstrap> FirstBootstrap(Duration /*timeout*/) override {
    const std::string name = Present(environment_, ClusterTaskVariables())[0];
    const Status status =
        RequireAll(environment_, {name, "RANK", kSecretFileVariable}, "hora.ray or hora.spark");
    if (!status.ok()) return Fail(status);
    const Names words = Split(ValueOf(environment_, name), ' ');
    std::vector<int> sizes;
    std::int64_t total = 0;
    for (auto word = words.begin() + 1; word != words.end() && total <= kMaxSize; ++word) {
      sizes.push_back(
          static_cast<int>(ParseVariable(name, *word, 1, kMaxSize).value_or(kMaxSize + 1)));
      total += sizes.back();
    }
    if (total == 0 || total > kMaxSize) {
      return Fail(Error(
          StatusCode::kInvalidArgument,
          "{}={} is invalid: expected an address followed by the number of ranks on each host",
          name, Quote(ValueOf(environment_, name))));
    }
    const Result<int> rank = ReadInt(environment_, "RANK", 0, static_cast<int>(total) - 1);
    if (!rank) return Fail(rank.error());
    if (total == 1) return SingleRankBootstrap("caller");
    const Result<JobCredentials> credentials =
        ReadSecretFile(ValueOf(environment_, kSecretFileVariable)).and_then(CredentialsOf);
    if (!credentials) return Fail(credentials.error());
    return Bootstrap{.topology = PlaceRank(*rank, HostsOfRanks(sizes)),
                     .endpoint = {.store = words[0], .credentials = *credentials},
                     .interfaces = ConfiguredInterfaces(environment_),
                     .launcher = "caller"};
  }

  const Environment environment_;
};

}  // namespace

std::unique_ptr<Launcher> CreateLauncher(const Environment& environment) {
  // A rank of horarun, or a task of Ray or Spark, may itself have started another launcher.
  const bool is_torchrun = environment.contains("TORCHELASTIC_RUN_ID");
  const bool is_task = !Present(environment, ClusterTaskVariables()).empty() && !is_torchrun;
  if (environment.contains(HorarunLauncher::kSocketVariable) ||
      (ValueOf(environment, HorarunLauncher::kLauncherVariable) == "horarun" && !is_torchrun &&
       !is_task)) {
    return std::make_unique<HorarunLauncher>(environment);
  }
  if (is_task) return std::make_unique<ClusterTaskLauncher>(environment);
  const JobVariables* const variables = FindJobVariables(environment);
  if (variables == nullptr) return std::make_unique<NoLauncher>();
  return std::make_unique<VariableLauncher>(environment, *variables);
}

Names LauncherVariables() {
  return Concatenate(
      Concatenate(AllJobVariables(), ClusterTaskVariables()),
      {HorarunLauncher::kLauncherVariable, kRendezvousDirVariable, kSecretFileVariable});
}

}  // namespace hora::bootstrap
