#include "hora/collectives/network/rack_order.h"

#include <algorithm>
#include <map>
#include <utility>

namespace hora {

RackOrder::RackOrder(const NetworkGroup& group) : layout_(group.layout), peers_(group.peers) {
  std::map<int, std::vector<int>> hosts_by_rack;
  for (int host = 0; host < layout_.hosts(); ++host) {
    const int rack = group.racks.empty() ? 0 : group.racks[static_cast<std::size_t>(host)];
    hosts_by_rack[rack].push_back(host);
  }
  std::vector<int> ranks;
  std::vector<int> host_sizes;
  for (const auto& [rack, hosts] : hosts_by_rack) {
    rack_sizes_.push_back(static_cast<int>(hosts.size()));
    for (const int host : hosts) {
      host_sizes.push_back(layout_.size_of(host));
      std::ranges::copy(layout_.ranks_of(host), std::back_inserter(ranks));
    }
  }
  if (std::ranges::is_sorted(ranks)) return;
  positions_.resize(ranks.size());
  for (std::size_t position = 0; position < ranks.size(); ++position) {
    positions_[static_cast<std::size_t>(ranks[position])] = static_cast<int>(position);
  }
  layout_ = HostLayout(host_sizes);
  peers_ = group.peers.Subset(ranks);
  ranks_ = RankMap(std::move(ranks));
}

// A value that is not a rank, such as the root of a call without one, stays the same.
int RackOrder::PositionOfRank(int rank) const {
  const auto index = static_cast<std::size_t>(rank);
  return index < positions_.size() ? positions_[index] : rank;
}

// Leaves a list alone unless it has an entry for each rank.
template <class T>
void RackOrder::Reorder(std::vector<T>& by_rank) const {
  if (by_rank.size() != positions_.size()) return;
  std::vector<T> by_position;
  by_position.reserve(by_rank.size());
  for (const int rank : ranks_.ranks()) {
    by_position.push_back(std::move(by_rank[static_cast<std::size_t>(rank)]));
  }
  by_rank = std::move(by_position);
}

void RackOrder::Renumber(NetworkCall& network_call) const {
  if (positions_.empty()) return;
  CollectiveCall& call = network_call.call;
  network_call.root = PositionOfRank(network_call.root);
  call.params.root_rank = PositionOfRank(call.params.root_rank);
  Reorder(call.bytes_per_rank);
  Reorder(call.inputs);
  Reorder(call.outputs);
  for (const int rank : std::exchange(call.absent, {}).ranks())
    call.absent.Add(PositionOfRank(rank));
}

}  // namespace hora
