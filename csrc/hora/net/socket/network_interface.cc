#include "hora/net/socket/network_interface.h"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <linux/rtnetlink.h>
#include <net/if.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <cstring>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <tuple>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/parse_number.h"
#include "hora/base/unique_fd.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr std::uint16_t kAnyPort = 9;  // routing ignores the port, but some systems reject 0
constexpr std::size_t kMaxOtherAddresses = 15;  // each takes a descriptor

std::span<const std::byte> HostBytes(const sockaddr* address, int family) {
  if (family == AF_INET) {
    return std::as_bytes(std::span(&reinterpret_cast<const sockaddr_in*>(address)->sin_addr, 1));
  }
  return std::as_bytes(std::span(&reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr, 1));
}

int PrefixLength(const sockaddr* mask, int family) {
  if (mask == nullptr) return family == AF_INET ? 32 : 128;
  int bits = 0;
  // Some interfaces report a netmask without an address family.
  for (const std::byte byte : HostBytes(mask, family)) {
    bits += std::popcount(std::to_integer<unsigned>(byte));
  }
  return bits;
}

struct Network {
  SocketAddress address;
  int prefix_length = 0;
};

// Parses "10.0.0.0/24" or "fd00::/8". An address without a prefix length matches only itself.
std::optional<Network> ParseNetwork(std::string_view text) {
  const std::size_t slash = text.find('/');
  const std::string_view host = text.substr(0, slash);
  const bool is_ipv6 = host.find(':') != std::string_view::npos;
  const auto address =
      SocketAddress::Parse(is_ipv6 ? fmt::format("[{}]:0", host) : fmt::format("{}:0", host));
  if (!address) return std::nullopt;
  const int longest = is_ipv6 ? 128 : 32;
  const int length = slash == std::string_view::npos
                         ? longest
                         : ParseNumber<int>(text.substr(slash + 1)).value_or(-1);
  if (length < 0 || length > longest) return std::nullopt;
  return Network{*address, length};
}

bool Contains(const Network& network, const SocketAddress& address) {
  if (network.address.family() != address.family()) return false;
  const auto a = HostBytes(network.address.data(), address.family());
  const auto b = HostBytes(address.data(), address.family());
  for (int bit = 0; bit < network.prefix_length; bit += 8) {
    const int kept = std::min(8, network.prefix_length - bit);
    const std::byte mask{static_cast<unsigned char>(0xff << (8 - kept))};
    if (((a[bit / 8] ^ b[bit / 8]) & mask) != std::byte{0}) return false;
  }
  return true;
}

bool Matches(const std::string& wanted, const NetworkInterface& interface) {
  const std::optional<Network> network = ParseNetwork(wanted);
  return interface.is_up &&
         (interface.name == wanted || (network && Contains(*network, interface.address)));
}

const sockaddr_in6& AsIpv6(const SocketAddress& address) {
  return *reinterpret_cast<const sockaddr_in6*>(address.data());
}

bool IsLinkLocal(const SocketAddress& address) {
  if (address.family() != AF_INET6) return false;
  return IN6_IS_ADDR_LINKLOCAL(&AsIpv6(address).sin6_addr);
}

// Returns the best of the interfaces that satisfy `is_candidate`, or null. Prefers an address of
// `family`, then one that is not loopback, then one that is not link-local.
const NetworkInterface* BestOf(const std::vector<NetworkInterface>& interfaces, int family,
                               const auto& is_candidate) {
  const auto penalty = [&](const NetworkInterface& interface) {
    const SocketAddress& address = interface.address;
    return std::tuple(!is_candidate(interface), family != AF_UNSPEC && address.family() != family,
                      address.IsLoopback(), IsLinkLocal(address));
  };
  const auto best = std::ranges::min_element(interfaces, {}, penalty);
  return best != interfaces.end() && is_candidate(*best) ? &*best : nullptr;
}

std::string FormatInterfaces(const std::vector<NetworkInterface>& interfaces) {
  std::string text;
  for (const NetworkInterface& interface : interfaces) {
    fmt::format_to(std::back_inserter(text), "{}{} {}/{}{}", text.empty() ? "" : ", ",
                   interface.name, interface.address.HostToString(), interface.prefix_length,
                   interface.is_up ? "" : " (down)");
  }
  return text.empty() ? "none" : text;
}

Result<SocketAddress> SourceAddressFor(const SocketAddress& destination) {
  // Connecting a datagram socket sends nothing; it only selects a route.
  const UniqueFd probe(socket(destination.family(), SOCK_DGRAM | SOCK_CLOEXEC, 0));
  if (!probe.valid()) {
    return Fail(Error(StatusCode::kResource, "cannot open a socket to find a route to {}: {}",
                      destination.HostToString(), std::strerror(errno)));
  }
  const SocketAddress target = destination.WithPort(kAnyPort);
  const bool has_route = connect(probe.get(), target.data(), target.bytes()) == 0;
  const SocketAddress own = has_route ? LocalAddressOf(probe.get()) : SocketAddress();
  if (own.IsSet()) return own.WithPort(0);
  return Fail(Error(StatusCode::kInvalidArgument,
                    "this host has no route to {}: {}; name an interface that has one with "
                    "HORA_NETWORK_INTERFACES",
                    destination.HostToString(), std::strerror(errno)));
}

// Returns the interface that `ip route get TO from FROM` names, or "". `from` may be unset.
std::string InterfaceOfRoute(const SocketAddress& to, const SocketAddress& from) {
  struct {
    nlmsghdr header;
    rtmsg route;
    std::array<std::byte, 1024> attributes;
  } message{};
  std::byte* at = message.attributes.data();
  for (const auto& [type, address] : {std::pair(RTA_DST, to), std::pair(RTA_SRC, from)}) {
    if (!address.IsSet()) continue;
    const auto bytes = HostBytes(address.data(), address.family());
    const rtattr attribute{static_cast<std::uint16_t>(RTA_LENGTH(bytes.size())),
                           static_cast<std::uint16_t>(type)};
    std::memcpy(at, &attribute, sizeof(attribute));
    at = std::ranges::copy(bytes, at + sizeof(attribute)).out;
  }
  const auto bytes = static_cast<std::uint32_t>(at - reinterpret_cast<std::byte*>(&message));
  message.header = {bytes, RTM_GETROUTE, NLM_F_REQUEST, 0, 0};
  message.route.rtm_family = static_cast<unsigned char>(to.family());
  const UniqueFd kernel(socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE));
  send(kernel.get(), &message, bytes, 0);
  ssize_t left =
      recv(kernel.get(), &message, sizeof(message), MSG_DONTWAIT) - NLMSG_SPACE(sizeof(rtmsg));
  if (message.header.nlmsg_type != RTM_NEWROUTE || message.route.rtm_type != RTN_UNICAST) return "";
  std::array<char, IF_NAMESIZE> name{};
  for (rtattr* each = RTM_RTA(&message.route); RTA_OK(each, left); each = RTA_NEXT(each, left)) {
    if (each->rta_type == RTA_OIF)
      if_indextoname(*static_cast<unsigned*>(RTA_DATA(each)), name.data());
  }
  return name.data();
}

SocketAddress WithZone(const SocketAddress& address, std::uint32_t zone) {
  sockaddr_in6 changed = AsIpv6(address);
  changed.sin6_scope_id = zone;
  return SocketAddress::From(reinterpret_cast<const sockaddr*>(&changed), sizeof(changed)).value();
}

}  // namespace

std::string WithoutZone(const SocketAddress& address) {
  return (IsLinkLocal(address) ? WithZone(address, 0) : address).ToString();
}

SocketAddress WithLocalZone(const SocketAddress& local, const SocketAddress& remote) {
  const bool needs_zone = IsLinkLocal(local) && IsLinkLocal(remote);
  return needs_zone ? WithZone(remote, AsIpv6(local).sin6_scope_id) : remote;
}

Result<std::vector<NetworkInterface>> NetworkInterfaces() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) {
    return Fail(Error(StatusCode::kResource, "the network interfaces cannot be listed: {}",
                      std::strerror(errno)));
  }
  const std::unique_ptr<ifaddrs, decltype(&freeifaddrs)> owner(first, &freeifaddrs);
  std::vector<NetworkInterface> interfaces;
  std::vector<std::string> order;  // interface names in the kernel's order
  for (const ifaddrs* entry = first; entry != nullptr; entry = entry->ifa_next) {
    if (std::ranges::count(order, entry->ifa_name) == 0) order.emplace_back(entry->ifa_name);
    if (entry->ifa_addr == nullptr) continue;
    const int family = entry->ifa_addr->sa_family;
    const Result<SocketAddress> address = SocketAddress::From(
        entry->ifa_addr, family == AF_INET6 ? sizeof(sockaddr_in6) : sizeof(sockaddr_in));
    if (!address) continue;
    interfaces.push_back({.name = entry->ifa_name,
                          .address = address->WithPort(0),
                          .prefix_length = PrefixLength(entry->ifa_netmask, family),
                          .is_up = (entry->ifa_flags & IFF_UP) != 0});
  }
  const auto sort_key = [&order](const NetworkInterface& interface) {
    return std::tuple(std::find(order.begin(), order.end(), interface.name) - order.begin(),
                      interface.address.family() == AF_INET6);
  };
  std::ranges::stable_sort(interfaces, {}, sort_key);
  return interfaces;
}

Result<SocketAddress> ChooseAddress(const std::vector<std::string>& wanted,
                                    const SocketAddress& destination) {
  if (wanted.empty()) {
    if (destination.IsSet()) return SourceAddressFor(destination);
    return Fail(Error(StatusCode::kInvalidArgument,
                      "cannot choose a network interface: no interface or destination was given"));
  }
  const Result<std::vector<NetworkInterface>> interfaces = NetworkInterfaces();
  if (!interfaces) return Fail(interfaces.error());
  for (const std::string& name : wanted) {
    const auto matches = [&](const NetworkInterface& each) { return Matches(name, each); };
    const NetworkInterface* const best = BestOf(*interfaces, destination.family(), matches);
    if (best != nullptr) return best->address;
  }
  return Fail(Error(StatusCode::kInvalidArgument,
                    "no network interface matches '{}' and is up; this host has: {}",
                    StrJoin(wanted, ","), FormatInterfaces(*interfaces)));
}

Result<std::vector<SocketAddress>> ChooseAddresses(const std::vector<std::string>& wanted,
                                                   const SocketAddress& destination) {
  const Result<SocketAddress> first = ChooseAddress(wanted, destination);
  if (!first) return Fail(first.error());
  std::vector<SocketAddress> addresses{*first};
  if (wanted.empty()) return addresses;
  const Result<std::vector<NetworkInterface>> interfaces = NetworkInterfaces();
  if (!interfaces) return Fail(interfaces.error());
  for (const std::string& name : wanted) {
    // A network may contain several interfaces. Each contributes its best address.
    for (const NetworkInterface& interface : *interfaces) {
      const auto matches = [&](const NetworkInterface& each) {
        return each.name == interface.name && Matches(name, each);
      };
      if (BestOf(*interfaces, destination.family(), matches) == &interface &&
          !interface.address.IsLoopback() &&
          std::ranges::count(addresses, interface.address) == 0) {
        addresses.push_back(interface.address);
      }
    }
  }
  return addresses;
}

Result<SocketAddress> ChooseServerAddress(const std::vector<std::string>& wanted,
                                          const std::string& peer) {
  const Result<std::vector<SocketAddress>> towards =
      ResolveHost(wanted.empty() ? peer : "127.0.0.1");
  Result<SocketAddress> address = Fail(towards ? Status() : towards.error());
  for (const SocketAddress& destination : towards.value_or(std::vector<SocketAddress>())) {
    if (!address) address = ChooseAddress(wanted, destination);
  }
  if (address || !wanted.empty()) return address;
  const std::vector<SocketAddress> usable = OtherAddresses(wanted, {});
  return usable.empty() ? address : usable.front();
}

std::vector<SocketAddress> OtherAddresses(const std::vector<std::string>& wanted,
                                          const std::vector<SocketAddress>& chosen) {
  if (!chosen.empty() && chosen.front().IsLoopback()) return {};
  auto interfaces = NetworkInterfaces().value_or(std::vector<NetworkInterface>());
  const auto is_chosen = [&](const NetworkInterface& interface) {
    return std::ranges::any_of(
        chosen, [&](const SocketAddress& each) { return each.WithPort(0) == interface.address; });
  };
  // An interface that is known to lead to one host is the most likely to lead to the others.
  if (const auto first = std::ranges::find_if(interfaces, is_chosen); first != interfaces.end()) {
    std::ranges::stable_partition(interfaces, [name = first->name](const NetworkInterface& each) {
      return each.name == name;
    });
  }
  std::vector<SocketAddress> others;
  for (const NetworkInterface& interface : interfaces) {
    const auto matches = [&](const std::string& name) { return Matches(name, interface); };
    const bool is_allowed = wanted.empty() ? interface.is_up : std::ranges::any_of(wanted, matches);
    if (is_allowed && IsUsableByOtherHosts(interface.address) && !is_chosen(interface) &&
        std::ranges::count(others, interface.address) == 0 && others.size() < kMaxOtherAddresses) {
      others.push_back(interface.address);
    }
  }
  return others;
}

void WarnAboutUnusedInterfaces(int rank, const std::vector<SocketAddress>& own,
                               const std::vector<SocketAddress>& peer) {
  const std::size_t shared = std::min(own.size(), peer.size());
  for (const auto& card : NetworkInterfaces().value_or(std::vector<NetworkInterface>())) {
    const auto i = static_cast<std::size_t>(std::ranges::find(own, card.address) - own.begin());
    if (i >= shared || own[i].family() != peer[i].family() || !IsUsableByOtherHosts(peer[i]))
      continue;
    const std::string used = InterfaceOfRoute(peer[i], shared > 1 ? own[i] : SocketAddress());
    if (used.empty() || (card.name + ':').starts_with(used + ':')) continue;  // eth0:1 is an alias
    Log(LogLevel::kWarning, rank,
        fmt::format(
            "cannot send through {}, because the routing table selects {} for {}. Give each "
            "card its own subnet, or its own routes (`ip route`, `ip rule`)",
            card.name, used, peer[i].HostToString()));
  }
}

bool IsUsableByOtherHosts(const SocketAddress& address) {
  return !address.IsLoopback() && !IsLinkLocal(address) &&
         !address.HostToString().starts_with("169.254.");
}

}  // namespace hora
