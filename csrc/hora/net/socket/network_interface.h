// Lists the network interfaces of this host and selects the one that a job uses.
#pragma once

#include <string>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/socket/address.h"

namespace hora {

struct NetworkInterface {
  std::string name;
  SocketAddress address;  // port 0
  int prefix_length = 0;
  bool is_up = false;
};

// Returns every address of every interface. Within an interface, IPv4 comes before IPv6.
Result<std::vector<NetworkInterface>> NetworkInterfaces();

// Returns the local address to bind, with port 0; never a wildcard address. `wanted` lists
// interface names ("eth0") or networks ("10.0.0.0/24"); the first that exists and is up is used.
// If `wanted` is empty, returns the source address of the route to `destination`. If nothing
// matches, returns kInvalidArgument with the available interfaces.
Result<SocketAddress> ChooseAddress(const std::vector<std::string>& wanted,
                                    const SocketAddress& destination);

// Returns an address of every interface that matches `wanted` and is up, each once. The first is
// that of ChooseAddress, and so are the errors. Later loopback addresses are left out.
Result<std::vector<SocketAddress>> ChooseAddresses(const std::vector<std::string>& wanted,
                                                   const SocketAddress& destination);

// Returns the address for a server whose clients include the host `peer`: as ChooseAddress, but any
// usable address if the name does not resolve or has no route. Blocks on the resolver.
Result<SocketAddress> ChooseServerAddress(const std::vector<std::string>& wanted,
                                          const std::string& peer);

// Returns the addresses to listen on in addition to `chosen`: at most 15 usable ones that match
// `wanted`, if it has entries. Returns none if the first of `chosen` is a loopback address.
std::vector<SocketAddress> OtherAddresses(const std::vector<std::string>& wanted,
                                          const std::vector<SocketAddress>& chosen);

// Warns if the routing table sends the packets for an address of `peer` through another interface
// than that of the address at the same index of `own`.
void WarnAboutUnusedInterfaces(int rank, const std::vector<SocketAddress>& own,
                               const std::vector<SocketAddress>& peer);

bool IsUsableByOtherHosts(const SocketAddress& address);  // neither loopback nor link-local

// A link-local address (fe80::...) needs a zone, which names an interface and differs between
// hosts. A rank publishes its address without the zone, and each peer adds the zone of `local`.
std::string WithoutZone(const SocketAddress& address);
SocketAddress WithLocalZone(const SocketAddress& local, const SocketAddress& remote);

}  // namespace hora
