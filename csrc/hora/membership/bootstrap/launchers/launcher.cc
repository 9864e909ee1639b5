#include "hora/membership/bootstrap/launchers/launcher.h"

#include <utility>

#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/processes.h"

namespace hora::bootstrap {

Result<Bootstrap> Launcher::Connect(Duration timeout) {
  if (!bootstrap_) {
    Result<Bootstrap> first = FirstBootstrap(timeout);
    if (!first) return first;
    bootstrap_ = std::move(*first);
  }
  RaiseDescriptorLimit(bootstrap_->topology.size);
  return *bootstrap_;
}

void Launcher::OnRendezvousComplete() {
  has_joined_ = true;
  FinishRendezvous();
}

void Launcher::ReportInitFailure(std::string_view cause) {
  if (!bootstrap_) return PublishError(InitFailureMessage(cause));
  const int rank = bootstrap_->topology.rank;
  BroadcastInitError(bootstrap_->endpoint, rank,
                     PeerReportedError(InitFailureMessage(cause, rank)));
}

}  // namespace hora::bootstrap
