#include "hora/membership/bootstrap/launchers/file_launcher.h"

#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {
namespace {

// A job id becomes part of file names.
bool IsJobId(std::string_view text) {
  return !text.empty() && text.size() <= 64 && text.find_first_not_of(kNameCharacters) == text.npos;
}

}  // namespace

FileLauncher::FileLauncher(Environment environment, std::vector<Ancestor> ancestors)
    : environment_(std::move(environment)), ancestors_(std::move(ancestors)) {}

Names FileLauncher::Variables() {
  return {kJobIdVariable, kRendezvousDirVariable, kSecretFileVariable};
}

std::string FileLauncher::PeerInitError() {
  return rendezvous_ ? rendezvous_->store().PublishedError() : "";
}

void FileLauncher::FinishRendezvous() {
  if (rendezvous_) rendezvous_->Finish();
}

Result<Bootstrap> FileLauncher::FirstBootstrap(Duration timeout) {
  const auto report = [&](const Status& error) {
    ReportInitFailure(error.message());
    return Fail(error);
  };
  const Result<std::optional<RankTopology>> partial = PartialTopology();
  if (!partial) return report(partial.error());
  if (!*partial) return SingleRankBootstrap("none");
  const RankTopology& topology = **partial;
  if (topology.size == 1) return SingleRankBootstrap(Name());
  Result<std::unique_ptr<Rendezvous>> rendezvous = OpenRendezvous(timeout);
  if (!rendezvous) return report(rendezvous.error());
  if (const Status status = CheckNumbering(topology); !status.ok()) {
    return Fail((*rendezvous)->PublishFailure(topology.rank, status));
  }
  Result<Bootstrap> bootstrap = (*rendezvous)->Run(topology);
  if (bootstrap) rendezvous_ = std::move(*rendezvous);
  return bootstrap;
}

void FileLauncher::PublishError(const std::string& message) {
  if (rendezvous_) rendezvous_->store().PublishError(message);
  if (bootstrap_) return;
  LocalErrorStore(SingleJobDaemon(ancestors_)).PublishError(message);
  for (Environment environment : {environment_, FallbackEnvironment()}) {
    // If hora's job id is invalid, the other ranks may be using that of the launcher.
    if (!IsJobId(ValueOf(environment, kJobIdVariable))) environment.erase(kJobIdVariable);
    const Result<std::string> job = StoreName(environment);
    if (!job) continue;
    const auto store =
        FileStore::Open({.job = *job, .directory = RendezvousDirectory(environment)});
    if (store && (*store)->PublishedError().empty()) (*store)->PublishError(message);
  }
}

Result<std::unique_ptr<Rendezvous>> FileLauncher::OpenRendezvous(Duration timeout) const {
  const Result<std::string> job = StoreName(environment_);
  if (!job) return Fail(job.error());
  const auto local_errors = std::make_shared<LocalErrorStore>(SingleJobDaemon(ancestors_));
  const auto store = FileStore::Open({.job = *job,
                                      .directory = RendezvousDirectory(environment_),
                                      .timeout = timeout,
                                      .local_errors = local_errors});
  if (!store) return Fail(store.error());
  if (Status status = CheckJob(*job, *local_errors); !status.ok()) return Fail(status);
  return std::make_unique<Rendezvous>(RendezvousOptions{.store = *store,
                                                        .local_errors = local_errors,
                                                        .environment = environment_,
                                                        .launcher = Name(),
                                                        .numbering_hint = NumberingHint()});
}

Result<std::string> FileLauncher::StoreName(const Environment& environment) const {
  if (!environment.contains(kJobIdVariable)) return JobName(environment);
  const std::string job_id = ValueOf(environment, kJobIdVariable);
  if (IsJobId(job_id)) return Name() + "-" + job_id;
  return Fail(Error(StatusCode::kInvalidArgument, "{}={} is not 1 to 64 letters, digits, - and _",
                    kJobIdVariable, Quote(job_id)));
}

}  // namespace hora::bootstrap
