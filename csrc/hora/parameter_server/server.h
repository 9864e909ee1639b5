// A server of parameters: workers push what they learn to it, and pull what all have learnt.
#pragma once

#include <memory>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"

namespace hora {

// Of the connections between workers and a server at this address, unless somebody asks for
// another: what stays on the host is authenticated, and then plain with checksums.
inline SecurityMode DefaultSecurityMode(const SocketAddress& address) {
  return address.IsLoopback() ? SecurityMode::kChecksum : SecurityMode::kTls;
}

// Owns a listener and one thread. A worker whose connection has ended is waited for a few seconds
// more; then the others go on without it, until it comes back.
class ParameterServer {
 public:
  struct Options {
    SocketAddress address;  // port 0: any
    JobCredentials credentials;
    SecurityMode security_mode = SecurityMode::kTls;
    std::string snapshot;  // a file to go on from, and to save to; empty: none
    Duration save_every = std::chrono::seconds(10);
  };

  // kResource as TcpListener::Open.
  static Result<std::unique_ptr<ParameterServer>> Start(const Options& options);
  ~ParameterServer();  // saves a last time

  const SocketAddress& address() const;

 private:
  class Loop;
  explicit ParameterServer(std::unique_ptr<Loop> loop);
  std::unique_ptr<Loop> loop_;
};

}  // namespace hora
