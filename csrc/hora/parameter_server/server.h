// The parameter server, to which workers push gradients and from which they pull parameters.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"

namespace hora {

// Returns kChecksum for a server on the loopback interface, and kTls otherwise.
inline SecurityMode DefaultSecurityMode(const SocketAddress& address) {
  return address.IsLoopback() ? SecurityMode::kChecksum : SecurityMode::kTls;
}

// Owns a listener and one thread. If a worker disconnects, the others wait a few seconds for it and
// then continue without it until it reconnects.
class ParameterServer {
 public:
  struct Options {
    SocketAddress address;  // port 0 selects a free port
    JobCredentials credentials;
    SecurityMode security_mode = SecurityMode::kTls;
    std::string snapshot;  // the file to restore from and save to; empty disables snapshots
    Duration save_every = std::chrono::seconds(10);
    Duration join_timeout = std::chrono::seconds(30);  // for a worker that has never connected
    std::vector<SocketAddress> also_bind{};            // see TcpListener::OpenAll
  };

  // Fails as TcpListener::OpenAll does.
  static Result<std::unique_ptr<ParameterServer>> Start(const Options& options);
  virtual ~ParameterServer() = default;  // saves a final snapshot

  virtual const SocketAddress& address() const = 0;

 private:
  class Impl;
};

}  // namespace hora
