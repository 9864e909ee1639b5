// An IPv4 or IPv6 address and a TCP port.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"

namespace hora {

class SocketAddress {
 public:
  SocketAddress() = default;  // unset: IsSet() is false
  // Copies an address from the kernel. Returns kInvalidArgument unless it is IPv4 or IPv6.
  static Result<SocketAddress> From(const sockaddr* address, socklen_t bytes);
  // Parses a numeric address: "10.0.0.1:4000" or "[fe80::1%eth0]:4000". The port may be 0.
  static Result<SocketAddress> Parse(std::string_view text);

  bool IsSet() const { return family() != AF_UNSPEC; }
  int family() const { return storage_.ss_family; }
  std::uint16_t port() const;
  SocketAddress WithPort(std::uint16_t port) const;
  bool IsLoopback() const;
  bool IsWildcard() const;  // 0.0.0.0 or ::

  const sockaddr* data() const { return reinterpret_cast<const sockaddr*>(&storage_); }
  socklen_t bytes() const;
  std::string ToString() const;      // in the format that Parse accepts
  std::string HostToString() const;  // without the port

  friend bool operator==(const SocketAddress& a, const SocketAddress& b) {
    return a.ToString() == b.ToString();
  }

 private:
  sockaddr_storage storage_{};
};

// Returns the addresses of `host`, at least one. Blocks on the resolver.
Result<std::vector<SocketAddress>> ResolveHost(const std::string& host);

}  // namespace hora
