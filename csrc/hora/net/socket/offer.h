// The addresses that a listener offers to other hosts, and a peer's choice among them.
//
// An offer is a list of "ip:port", separated by commas, in order of preference. It starts with
// HORA_ADVERTISE_ADDRESS if that is set. The functions here may block on the resolver.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/socket/address.h"

namespace hora {

// Returns the offer of the listeners at `listening`, which have the same port.
Result<std::string> MakeOffer(const std::vector<SocketAddress>& listening);
// Returns the addresses of an offer that this host should dial; see OwnAddresses::Select.
Result<std::vector<SocketAddress>> ReadOffer(std::string_view offer);

// A transport stripes its data over the first `interfaces` addresses of `listening`. Its offer has
// one more word for each of them after the first. A host with an advertised address has one link.
Result<std::string> MakeTransportOffer(const std::vector<SocketAddress>& listening,
                                       std::size_t interfaces);

// The addresses of all ranks, indexed by rank. See TcpTransport::Begin.
struct TransportAddresses {
  std::vector<std::vector<SocketAddress>> by_interface;
  std::vector<std::vector<SocketAddress>> alternatives;
};
// The n-th interface of a peer is reached through the n-th of this rank's `own` addresses.
Result<TransportAddresses> ReadTransportOffers(const std::vector<std::string>& offers,
                                               const std::vector<SocketAddress>& own);

// The addresses that belong to this host.
struct OwnAddresses {
  static Result<OwnAddresses> Find();

  // Returns the addresses to dial, at least one. A listener is on this host if all its addresses
  // are, and is then dialed locally, because a NAT may not loop back. Otherwise the addresses that
  // both hosts have, such as that of docker0, are left out.
  std::vector<SocketAddress> Select(const std::vector<SocketAddress>& offered) const;

  std::vector<SocketAddress> local;       // with port 0
  std::vector<SocketAddress> advertised;  // with port 0
};

}  // namespace hora
