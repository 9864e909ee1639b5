// Hosting the store of an endpoint, and reporting errors to the ranks that wait at an endpoint.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/membership/bootstrap/bootstrap.h"
#include "hora/membership/store/server.h"

namespace hora::bootstrap {

// Returns the security mode of control-plane connections. Both values of HORA_CONTROL_PLANE select
// TLS. A simulation, which cannot run TLS, sets control_plane to "auth"; the variable rejects that.
SecurityMode ControlSecurityMode(const Config& config);

// Owns a store server. A forked child closes its copies of the sockets and leaves the parent's
// server running.
class HostedStore {
 public:
  // Also listens on the other addresses of `interfaces`; see OtherAddresses.
  static Result<std::unique_ptr<HostedStore>> Start(const SocketAddress& address,
                                                    const JobCredentials& credentials,
                                                    const std::vector<std::string>& interfaces);
  ~HostedStore();  // sends an error to all waiting clients

  const std::string& address() const { return address_; }  // see MakeOffer

 private:
  HostedStore(std::unique_ptr<StoreServer> server, std::string address);
  static void AfterForkInChild();

  std::unique_ptr<StoreServer> server_;
  const std::string address_;
};

// Returns the message that tells other ranks why this process does not join.
std::string InitFailureMessage(std::string_view cause, std::optional<int> rank = std::nullopt);

// Returns the error of a rank that has received such a message.
Status PeerReportedError(std::string message);

// Makes the ranks that wait for their first rendezvous at `endpoint` fail with `error`. `rank` is
// the failed rank, or -1 if it is unknown. Best effort, with a timeout of one second. Thread-safe.
void BroadcastInitError(const Endpoint& endpoint, int rank, const Status& error);

}  // namespace hora::bootstrap
