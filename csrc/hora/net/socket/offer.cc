#include "hora/net/socket/offer.h"

#include <algorithm>
#include <utility>

#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/port_range.h"

namespace hora {
namespace {

using Addresses = std::vector<SocketAddress>;

Result<Addresses> AdvertisedAddresses() {
  std::string name = EnvironmentVariable("HORA_ADVERTISE_ADDRESS").value_or("");
  std::erase_if(name, [](char each) { return each == ' ' || each == '[' || each == ']'; });
  if (name.empty()) return Addresses();
  Result<Addresses> addresses = ResolveHost(name);
  if (addresses && !addresses->front().IsWildcard()) return addresses;
  return Fail(Error(StatusCode::kInvalidArgument,
                    "HORA_ADVERTISE_ADDRESS (--advertise-address): {}; give the address at which "
                    "other hosts reach this one, without a port",
                    addresses ? name + " is a wildcard" : addresses.error().message()));
}

bool HasHost(const Addresses& hosts, const SocketAddress& address) {
  return std::ranges::count(hosts, address.WithPort(0)) > 0;
}

// Returns the advertised addresses followed by `listening`, without duplicates.
Result<Addresses> WithAdvertised(const Addresses& listening) {
  if (listening.front().IsLoopback()) return listening;
  Result<Addresses> offered = AdvertisedAddresses();
  if (!offered) return offered;
  Addresses unique;
  offered->insert(offered->end(), listening.begin(), listening.end());
  for (const SocketAddress& host : *offered) {
    const SocketAddress address = host.WithPort(listening.front().port());
    if (std::ranges::count(unique, address) == 0) unique.push_back(address);
  }
  return unique;
}

Result<Addresses> ParseAddressList(std::string_view text, char separator) {
  Addresses addresses;
  do {
    const std::string_view first = text.substr(0, text.find(separator));
    const Result<SocketAddress> address = SocketAddress::Parse(first);
    if (!address) return Fail(address.error());
    addresses.push_back(*address);
    text.remove_prefix(std::min(first.size() + 1, text.size()));
  } while (!text.empty());
  return addresses;
}

}  // namespace

Result<std::string> MakeOffer(const Addresses& listening) {
  const Result<Addresses> offered = WithAdvertised(listening);
  if (!offered) return Fail(offered.error());
  std::vector<std::string> texts;
  for (const SocketAddress& address : *offered) texts.push_back(address.ToString());
  return StrJoin(texts, ",");
}

Result<Addresses> ReadOffer(std::string_view offer) {
  const Result<Addresses> offered = ParseAddressList(offer, ',');
  if (!offered) return offered;
  const Result<OwnAddresses> own = OwnAddresses::Find();
  if (!own) return Fail(own.error());
  return own->Select(*offered);
}

Result<std::string> MakeTransportOffer(const Addresses& listening, std::size_t interfaces) {
  const Result<Addresses> offered = WithAdvertised(listening);
  if (!offered) return Fail(offered.error());
  std::vector<std::string> texts;
  for (const SocketAddress& address : *offered) texts.push_back(WithoutZone(address));
  std::string offer = StrJoin(texts, ",");
  for (std::size_t i = 1; i < interfaces && *offered == listening; ++i) offer += " " + texts[i];
  return offer;
}

Result<TransportAddresses> ReadTransportOffers(const std::vector<std::string>& offers,
                                               const Addresses& own) {
  const Result<OwnAddresses> host = OwnAddresses::Find();
  if (!host) return Fail(host.error());
  TransportAddresses all;
  for (const std::string_view offer : offers) {
    const std::size_t space = offer.find(' ');
    Result<Addresses> offered = ParseAddressList(offer.substr(0, space), ',');
    Result<Addresses> links =
        space == offer.npos ? Addresses() : ParseAddressList(offer.substr(space + 1), ' ');
    if (!offered || !links) return Fail(offered ? links.error() : offered.error());
    for (SocketAddress& address : *offered) address = WithLocalZone(own.front(), address);
    all.alternatives.push_back(host->Select(*offered));
    links->insert(links->begin(), all.alternatives.back().front());
    for (std::size_t i = 0; i < links->size(); ++i) {
      (*links)[i] = WithLocalZone(own[i % own.size()], (*links)[i]);
    }
    all.by_interface.push_back(std::move(*links));
  }
  return all;
}

Result<OwnAddresses> OwnAddresses::Find() {
  // Without the list, for example in a sandbox without netlink, this host dials every address.
  const auto interfaces = NetworkInterfaces().value_or(std::vector<NetworkInterface>());
  Result<Addresses> advertised = AdvertisedAddresses();
  if (!advertised) return Fail(advertised.error());
  OwnAddresses own{.local = {}, .advertised = std::move(*advertised)};
  for (const NetworkInterface& interface : interfaces) own.local.push_back(interface.address);
  return own;
}

Addresses OwnAddresses::Select(const Addresses& offered) const {
  Addresses here, elsewhere;
  for (const SocketAddress& address : offered) {
    (address.IsLoopback() || HasHost(local, address) ? here : elsewhere).push_back(address);
  }
  const auto is_advertised = [&](const SocketAddress& each) { return HasHost(advertised, each); };
  if (!std::ranges::all_of(elsewhere, is_advertised)) return elsewhere;
  if (!here.empty()) return here;
  // The caller knows only the advertised address, which containers with other port ranges share.
  const std::uint16_t port = offered.front().port();
  for (const SocketAddress& address : local) {
    if (IsUsableByOtherHosts(address)) here.push_back(address.WithPort(port));
  }
  const std::optional<PortRange> range = PortRange::FromEnvironment().value_or(std::nullopt);
  here.insert(range && !range->Contains(port) ? here.begin() : here.end(), offered.begin(),
              offered.end());
  return here;
}

}  // namespace hora
