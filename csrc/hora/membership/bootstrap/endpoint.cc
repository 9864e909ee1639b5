#include "hora/membership/bootstrap/endpoint.h"

#include <pthread.h>

#include <chrono>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/mutex.h"
#include "hora/membership/job_group.h"
#include "hora/membership/local/rendezvous_client.h"
#include "hora/membership/store/client.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/offer.h"

namespace hora::bootstrap {
namespace {

constexpr Duration kBroadcastTimeout = std::chrono::seconds(1);

Mutex hosted_stores_mutex;  // locked during a fork

std::vector<HostedStore*>& HostedStores() HORA_REQUIRES(hosted_stores_mutex) {
  static auto* stores = new std::vector<HostedStore*>();
  return *stores;
}

}  // namespace

SecurityMode ControlSecurityMode(const Config& config) {
  return config.network.control_plane == "auth" ? SecurityMode::kChecksum : SecurityMode::kTls;
}

Result<std::unique_ptr<HostedStore>> HostedStore::Start(
    const SocketAddress& address, const JobCredentials& credentials,
    const std::vector<std::string>& interfaces) {
  const Result<Config> config = Config::FromEnvironment();
  if (!config) return Fail(config.error());
  auto server = StoreServer::Start(address, credentials, ControlSecurityMode(*config),
                                   OtherAddresses(interfaces, {address}));
  const auto offer = server ? MakeOffer((*server)->addresses()) : Fail(server.error());
  if (!offer)
    return Fail(Error(offer.error(), "the job's store cannot listen on {}: {}", address.ToString(),
                      offer.error().message()));
  return std::unique_ptr<HostedStore>(new HostedStore(std::move(*server), *offer));
}

HostedStore::HostedStore(std::unique_ptr<StoreServer> server, std::string address)
    : server_(std::move(server)), address_(std::move(address)) {
  [[maybe_unused]] static const int registered = pthread_atfork(
      []() HORA_ACQUIRE(hosted_stores_mutex) { hosted_stores_mutex.lock(); },
      []() HORA_RELEASE(hosted_stores_mutex) { hosted_stores_mutex.unlock(); }, AfterForkInChild);
  const MutexLock lock(hosted_stores_mutex);
  HostedStores().push_back(this);
}

HostedStore::~HostedStore() {
  const MutexLock lock(hosted_stores_mutex);
  std::erase(HostedStores(), this);
}

void HostedStore::AfterForkInChild() HORA_RELEASE(hosted_stores_mutex) {
  // Leak the servers: their destructors would join threads that exist only in the parent.
  for (HostedStore* store : HostedStores()) store->server_.release()->CloseInForkedChild();
  HostedStores().clear();
  hosted_stores_mutex.unlock();
}

std::string InitFailureMessage(std::string_view cause, std::optional<int> rank) {
  return fmt::format("{} on {} cannot join: {}", rank ? fmt::format("rank {}", *rank) : "a process",
                     HostName(), cause);
}

Status PeerReportedError(std::string message) {
  return Status(StatusCode::kInvalidArgument, std::move(message), ErrorReason::kPeerInitFailed);
}

void BroadcastInitError(const Endpoint& endpoint, int rank, const Status& error) {
  const TimePoint deadline = Now() + kBroadcastTimeout;
  if (!endpoint.store.empty()) {
    // If the store is unreachable, no rank is waiting there.
    (void)PublishErrorToStore(endpoint.store, rank, endpoint.credentials, SecurityMode::kTls, error,
                              deadline);
  } else if (!endpoint.rendezvous.empty()) {
    (void)PublishErrorToHostGroup(endpoint.rendezvous, endpoint.credentials.key, error, deadline);
  }
}

}  // namespace hora::bootstrap
