// The store server, which runs in the launcher or in rank 0.
#pragma once

#include <memory>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"

namespace hora {

// Owns a listener and one thread. Unauthenticated connections can neither delay nor fail a client
// (see Acceptor). Keys and values are limited in size and number.
class StoreServer {
 public:
  // Listens on `address` and `others`; port 0 selects a free port. See TcpListener::OpenAll.
  static Result<std::unique_ptr<StoreServer>> Start(const SocketAddress& address,
                                                    const JobCredentials& credentials,
                                                    SecurityMode security_mode = SecurityMode::kTls,
                                                    const std::vector<SocketAddress>& others = {});
  virtual ~StoreServer() = default;  // sends an error to all waiting clients

  virtual const SocketAddress& address() const = 0;
  virtual std::vector<SocketAddress> addresses() const = 0;

  // Closes the descriptors that a forked child shares with its parent. Async-signal-safe. The
  // object must not be used or destroyed afterwards.
  virtual void CloseInForkedChild() noexcept = 0;

 private:
  class Impl;
};

}  // namespace hora
