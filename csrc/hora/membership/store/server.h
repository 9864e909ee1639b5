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
  ~StoreServer();  // sends an error to all waiting clients

  const SocketAddress& address() const;
  std::vector<SocketAddress> addresses() const;

  // Closes the descriptors that a forked child shares with its parent. Async-signal-safe. The
  // object must not be used or destroyed afterwards.
  void CloseInForkedChild() noexcept;

 private:
  class Impl;
  explicit StoreServer(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace hora
