#include "hora/collectives/network/tree_plans.h"

#include <map>
#include <numeric>
#include <optional>
#include <utility>

namespace hora {
namespace {

// Starts with the peer after `rank`, so that the ranks do not all send to the same peer first.
template <class Link>
void RotateLinks(std::vector<Link>& links, int rank) {
  const auto next = std::ranges::find_if(links, [&](const Link& l) { return l.peer > rank; });
  std::rotate(links.begin(), next, links.end());
}

// The slices that all ranks own, from one level to the next.
class SliceOwners {
 public:
  explicit SliceOwners(const RankTree& tree)
      : tree_(tree),
        widths_(static_cast<std::size_t>(tree.size()), std::uint64_t{1} << kWidthBits),
        slices_(widths_.size(), BufferSlice::Whole()) {}

  const std::vector<BufferSlice>& slices() const { return slices_; }

  // Divides the buffer among the ranks of each parent. The child at position `skipped` gets none.
  void Divide(int level, std::optional<int> skipped) {
    for (int node = 0; node < tree_.nodes(level + 1); ++node) {
      Narrow(level, tree_.ChildrenOf(level + 1, node), skipped);
      Place(tree_.RanksOf(level + 1, node));
    }
  }

 private:
  // Widths are far more precise than slices, so that equal fractions round to equal boundaries.
  static constexpr int kWidthBits = 62;

  static std::uint32_t Round(std::uint64_t position) {
    constexpr int kShift = kWidthBits - BufferSlice::kBits;
    return static_cast<std::uint32_t>((position + (std::uint64_t{1} << (kShift - 1))) >> kShift);
  }

  void Narrow(int level, IndexRange children, std::optional<int> skipped) {
    if (children.size() == 1) return;
    const auto weight_of = [&](int child) {
      const bool is_skipped = skipped && child - children.begin == *skipped % children.size();
      return static_cast<std::uint64_t>(is_skipped ? 0 : tree_.HostsOf(level, child));
    };
    std::uint64_t total = 0;
    for (int child = children.begin; child < children.end; ++child) total += weight_of(child);
    for (int child = children.begin; child < children.end; ++child) {
      const IndexRange ranks = tree_.RanksOf(level, child);
      const std::uint64_t weight = weight_of(child);
      for (int rank = ranks.begin; rank < ranks.end; ++rank) {
        std::uint64_t& width = widths_[static_cast<std::size_t>(rank)];
        width = width / total * weight;
      }
    }
  }

  // Orders the ranks by their previous slices. In an even layout, each new slice then lies within
  // the rank's previous one.
  void Place(IndexRange ranks) {
    order_.resize(static_cast<std::size_t>(ranks.size()));
    std::iota(order_.begin(), order_.end(), static_cast<std::size_t>(ranks.begin));
    std::ranges::sort(order_, {}, [&](std::size_t rank) {
      return std::pair(slices_[rank].begin + slices_[rank].end, rank);
    });
    std::uint64_t position = 0;
    for (const std::size_t rank : order_) {
      slices_[rank] = {Round(position), Round(position + widths_[rank])};
      position += widths_[rank];
    }
  }

  const RankTree& tree_;
  std::vector<std::uint64_t> widths_;
  std::vector<BufferSlice> slices_;
  std::vector<std::size_t> order_;
};

SlicePlan PlanSlices(const RankTree& tree, int rank, std::optional<int> root, bool replicate_top) {
  SlicePlan plan;
  SliceOwners owners(tree);
  const auto self = static_cast<std::size_t>(rank);
  for (int level = 0; level < tree.levels(); ++level) {
    const std::vector<BufferSlice> before = owners.slices();
    const bool replicated = replicate_top && level == tree.levels() - 1;
    std::optional<int> skipped;
    if (root && level >= tree.host_height()) {
      skipped = tree.PathOf(*root)[static_cast<std::size_t>(level)];
    }
    if (!replicated) owners.Divide(level, skipped);
    const std::vector<BufferSlice>& after = owners.slices();

    const IndexRange children = tree.ChildrenOf(level + 1, tree.NodeOf(level + 1, rank));
    SliceLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin,
                    .before = before[self],
                    .after = after[self],
                    .replicated = replicated};
    for (int child = 0; child < children.size(); ++child) {
      const IndexRange peers = tree.RanksOf(level, children.begin + child);
      for (int peer = peers.begin; peer < peers.end; ++peer) {
        if (peer == rank) continue;
        const BufferSlice sent = step.before.Intersect(after[static_cast<std::size_t>(peer)]);
        const BufferSlice received = step.after.Intersect(before[static_cast<std::size_t>(peer)]);
        if (!sent.empty()) step.sends.push_back({peer, child, sent});
        if (!received.empty()) step.receives.push_back({peer, child, received});
      }
    }
    RotateLinks(step.sends, rank);
    RotateLinks(step.receives, rank);
    plan.push_back(std::move(step));
  }
  return plan;
}

// Adds the links of a host's first rank at a level above the hosts.
void LinkCounterparts(const RankTree& tree, int rank, int level, SliceLevel& step) {
  const int own = tree.NodeOf(level, rank);
  const RankTree::Path path = tree.PathOf(rank);
  for (int child = 0; child < step.children; ++child) {
    if (child == step.own_child) continue;
    const int sibling = own - step.own_child + child;
    step.receives.push_back({tree.Counterpart(level, sibling, path), child, BufferSlice::Whole()});
    const IndexRange peers = tree.RanksOf(level, sibling);
    for (int peer = peers.begin; peer < peers.end;
         peer = tree.SubtreeOf(tree.host_height(), peer).end) {
      if (tree.Counterpart(level, own, tree.PathOf(peer)) == rank) {
        step.sends.push_back({peer, child, BufferSlice::Whole()});
      }
    }
  }
  RotateLinks(step.sends, rank);
}

std::vector<RouteLevel::Link> ToRouteLinks(std::map<int, RouteLevel::Link> by_peer, int rank) {
  std::vector<RouteLevel::Link> links;
  for (auto& [peer, link] : by_peer) links.push_back(std::move(link));
  RotateLinks(links, rank);
  return links;
}

}  // namespace

SlicePlan PlanWholeExchange(const RankTree& tree, int rank) {
  SlicePlan plan;
  const IndexRange host = tree.SubtreeOf(tree.host_height(), rank);
  const bool is_first = rank == host.begin;
  const BufferSlice owned = is_first ? BufferSlice::Whole() : BufferSlice();
  for (int level = 0; level < tree.levels(); ++level) {
    const IndexRange children = tree.ChildrenOf(level + 1, tree.NodeOf(level + 1, rank));
    SliceLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin,
                    .before = level == 0 ? BufferSlice::Whole() : owned,
                    .after = owned,
                    .replicated = level >= tree.host_height()};
    if (step.replicated) {
      if (is_first) LinkCounterparts(tree, rank, level, step);
    } else if (is_first) {
      for (int child = 1; child < host.size(); ++child) {
        step.receives.push_back({rank + child, child, BufferSlice::Whole()});
      }
    } else {
      step.sends.push_back({host.begin, 0, BufferSlice::Whole()});
    }
    plan.push_back(std::move(step));
  }
  return plan;
}

SlicePlan PlanReduceScatter(const RankTree& tree, int rank) {
  return PlanSlices(tree, rank, std::nullopt, /*replicate_top=*/false);
}

SlicePlan PlanLargeAllreduce(const RankTree& tree, int rank) {
  return PlanSlices(tree, rank, std::nullopt, /*replicate_top=*/tree.hosts() == 2);
}

SlicePlan PlanLargeBroadcast(const RankTree& tree, int rank, int root) {
  return PlanSlices(tree, rank, root, /*replicate_top=*/false);
}

RoutePlan PlanRoutes(const RankTree& tree, int rank, IndexRange owners) {
  RoutePlan plan;
  std::vector<int> held(static_cast<std::size_t>(owners.size()));
  std::iota(held.begin(), held.end(), 0);
  for (int level = 0; level < tree.levels(); ++level) {
    const int parent = tree.NodeOf(level + 1, rank);
    const IndexRange children = tree.ChildrenOf(level + 1, parent);
    RouteLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin};
    std::map<int, RouteLevel::Link> sends;
    std::map<int, RouteLevel::Link> receives;
    const auto add = [&](std::map<int, RouteLevel::Link>& links, int peer, int block) {
      RouteLevel::Link& link = links[peer];
      link.peer = peer;
      link.child = tree.NodeOf(level, peer) - children.begin;
      link.blocks.push_back(block);
    };
    for (const int block : held) {
      const RankTree::Path path = tree.PathOf(owners.begin + block);
      if (const int holder = tree.Counterpart(level + 1, parent, path); holder != rank) {
        add(sends, holder, block);
        continue;
      }
      step.kept.push_back(block);
      for (int child = children.begin; child < children.end; ++child) {
        const int peer = tree.Counterpart(level, child, path);
        if (peer != rank) add(receives, peer, block);
      }
    }
    step.sends = ToRouteLinks(std::move(sends), rank);
    step.receives = ToRouteLinks(std::move(receives), rank);
    held = step.kept;
    plan.push_back(std::move(step));
  }
  return plan;
}

}  // namespace hora
