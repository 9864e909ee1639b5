// A client without the job key that sends invalid input to the test job's own loopback listeners.
#pragma once

#include <cstddef>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"

namespace hora::testing {

using Bytes = std::vector<std::byte>;

// Returns the addresses of this process's listening TCP sockets.
std::vector<SocketAddress> Listeners();

// Returns the bytes that a peer with the key sends to `address` during a successful handshake.
Bytes RecordHandshake(const SocketAddress& address, const JobCredentials& credentials,
                      SecurityMode security_mode);

// Sends invalid input to one listener. Fails the test if the listener keeps a connection open, or
// replies to a client that has not sent a valid hello. Blocks; not thread-safe.
class UnauthenticatedClient {
 public:
  // `recorded` holds at least one result of RecordHandshake.
  UnauthenticatedClient(const SocketAddress& target, std::vector<Bytes> recorded)
      : target_(target), recorded_(std::move(recorded)) {}

  void SendAllInvalidInputs();
  // Expects the listener to close the connections that send their hello one byte at a time.
  void ExpectSlowConnectionsClosed();

  std::size_t connections() const { return connections_; }

 private:
  enum class After { kHalfClose, kKeepOpen };

  void Scan();
  void SendRandomBytes();
  void SendHttp();
  void SendTruncatedHandshakes();
  void Replay();
  void SendHugeLengths();
  void ConnectSlowly();
  void Drip();

  UniqueFd Connect();
  // Sends the bytes on a new connection and returns the size of the reply.
  std::size_t Send(std::span<const std::byte> payload, After after);
  std::size_t ReadUntilClosed(int fd);

  const SocketAddress target_;
  const std::vector<Bytes> recorded_;
  std::vector<UniqueFd> slow_;
  std::size_t dripped_ = 0;  // bytes sent on each slow connection
  std::size_t connections_ = 0;
};

}  // namespace hora::testing
