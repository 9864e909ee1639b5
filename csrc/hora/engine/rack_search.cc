#include "hora/engine/rack_search.h"

#include <algorithm>
#include <bit>
#include <map>
#include <set>

namespace hora {
namespace {

using std::chrono::milliseconds;

// A path is slow if it takes this many times as long as the best, and longer by a margin.
constexpr int kSlowFactor = 4;
constexpr Duration kRoundTripMargin = milliseconds(2);
constexpr Duration kTransferMargin = milliseconds(5);
constexpr int kAgreeingTransfers = 3;
constexpr int kMaxTransfers = 6;

bool IsSlow(Duration time, Duration best, Duration margin) {
  return time > std::max(kSlowFactor * best, best + margin);
}

// The transfers to one host. Noise only adds time, and a slow link adds the same time again.
struct Transfers {
  std::vector<Duration> times;

  Duration shortest() const { return std::ranges::min(times); }
  bool has_repeated() const {
    if (shortest() >= kLongTransfer) return times.size() >= 2;
    const auto is_close = [&](Duration time) { return time - shortest() < shortest() / 8; };
    return std::ranges::count_if(times, is_close) >= kAgreeingTransfers;
  }
};

}  // namespace

std::optional<NearHosts> FindNearHosts(NearHosts candidates, const PathProbe& probe) {
  NearHosts near = candidates;
  std::map<int, Duration> round_trips;
  for (int host = 0; host < kMaxMeasuredHosts; ++host) {
    if ((candidates.hosts >> host & 1) == 0) continue;
    const std::optional<Duration> time = probe.round_trip(host);
    if (!time) return std::nullopt;
    near.round_trip = std::min(near.round_trip, round_trips[host] = *time);
  }
  std::map<int, Transfers> transfers;
  for (const auto& [host, time] : round_trips) {
    if (IsSlow(time, near.round_trip, kRoundTripMargin)) {
      near.hosts ^= std::uint64_t{1} << host;
    } else if (near.round_trip <= kRoundTripMargin) {  // otherwise slow start would take too long
      transfers[host];
    }
  }
  const auto is_slow = [&](const Transfers& each) {
    return IsSlow(each.shortest(), near.transfer, kTransferMargin);
  };
  for (int round = 0; round < kMaxTransfers; ++round) {
    // Noise may have lengthened the best time too, unless all times are alike. A path within the
    // margin is not slow whatever the best time is.
    const auto differs = [&](const auto& entry) {
      const Duration time = entry.second.shortest();
      return time > kTransferMargin && time - near.transfer > near.transfer / 4;
    };
    const bool repeats_all = round == 0 || (round == 1 && std::ranges::any_of(transfers, differs));
    for (auto& [host, each] : transfers) {
      if (!repeats_all && (each.has_repeated() || !is_slow(each))) continue;
      const std::optional<Duration> time = probe.transfer(host);
      if (!time) return std::nullopt;
      each.times.push_back(*time);
      near.transfer = std::min(near.transfer, *time);
    }
  }
  for (const auto& [host, each] : transfers) {
    if (is_slow(each)) near.hosts ^= std::uint64_t{1} << host;
  }
  return near;
}

std::optional<std::vector<int>> SearchRacks(
    int hosts, const std::function<std::optional<NearHosts>(int pivot, NearHosts)>& find_near) {
  std::vector<int> racks(static_cast<std::size_t>(hosts));
  std::uint64_t remaining = (std::uint64_t{1} << hosts) - 1;
  std::uint64_t witness = 0;  // a host of the first rack, which all later pivots must find slow
  NearHosts near;
  int large_racks = 0;
  for (int rack = 0; remaining != 0; ++rack) {
    const int pivot = std::countr_zero(remaining);
    remaining &= remaining - 1;
    near.hosts = remaining | witness;
    const std::optional<NearHosts> found = find_near(pivot, near);
    if (!found || (found->hosts & ~remaining) != 0) return std::nullopt;
    near = *found;
    if (rack == 0) witness = std::bit_floor(near.hosts);
    remaining ^= near.hosts;
    large_racks += near.hosts != 0 ? 1 : 0;
    for (int host = 0; host < hosts; ++host) {
      if (host == pivot || (near.hosts >> host & 1) != 0) {
        racks[static_cast<std::size_t>(host)] = rack;
      }
    }
    if (witness == 0 || (rack == 0 && std::popcount(remaining) < 2)) return std::vector<int>();
  }
  return large_racks >= 2 ? racks : std::vector<int>();
}

std::string ListOfRacks(const std::vector<int>& racks, const std::vector<std::string>& host_names) {
  if (racks.empty()) return "none";
  std::map<int, std::string> names_by_rack;
  std::set<std::string> listed;  // containers on one machine may have the same name
  for (std::size_t host = 0; host < racks.size(); ++host) {
    if (!listed.insert(host_names[host]).second) continue;
    std::string& names = names_by_rack[racks[host]];
    names += (names.empty() ? "" : ",") + host_names[host];
  }
  std::string list;
  for (const auto& [rack, names] : names_by_rack) list += names + '/';
  return list + '*';
}

}  // namespace hora
