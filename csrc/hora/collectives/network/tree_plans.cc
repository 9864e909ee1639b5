// A plan follows from the slice that each rank owns after each level of the tree.
//
// Example: four hosts have one rank each. Level 0 joins {0, 1} and {2, 3}, and level 1 joins the
// two pairs. The buffer has the quarters a, b, c and d. At each level, the ranks of a node divide
// the buffer among themselves:
//
//                rank 0   rank 1   rank 2   rank 3
//   at first     abcd     abcd     abcd     abcd
//   level 0      ab       cd       ab       cd
//   level 1      a        c        b        d
//
// Level 1 orders the ranks as 0, 2, 1, 3, so that each new slice lies within the rank's previous
// one. A rank sends to a peer the intersection of its own slice before the level with the peer's
// slice after it. Rank 0 therefore sends cd to rank 1, and then b to rank 2. Less data crosses each
// higher level, whose links are usually slower.
//
// If nodes differ in size, slices do not nest. The same intersections then give a rank more peers.
#include "hora/collectives/network/tree_plans.h"

#include <functional>
#include <map>
#include <numeric>
#include <utility>

namespace hora {
namespace {

// Starts with the peer after `rank`, so that the ranks do not all send to the same peer first.
template <class Link>
void RotateLinks(std::vector<Link>& links, int rank) {
  const auto next = std::ranges::find_if(links, [&](const Link& l) { return l.peer > rank; });
  std::rotate(links.begin(), next, links.end());
}

// Returns the share of a child at a level, relative to those of its siblings.
using Weights = std::function<int(int level, int child, IndexRange siblings)>;

// The slices that all ranks own, from one level to the next.
class SliceOwners {
 public:
  SliceOwners(const RankTree& tree, Weights weights)
      : tree_(tree),
        weights_(std::move(weights)),
        widths_(static_cast<std::size_t>(tree.size()), std::uint64_t{1} << kWidthBits),
        slices_(widths_.size(), BufferSlice::Whole()) {}

  const std::vector<BufferSlice>& slices() const { return slices_; }

  // Divides the buffer among the ranks of each parent.
  void Divide(int level) {
    for (int node = 0; node < tree_.nodes(level + 1); ++node) {
      Narrow(level, tree_.ChildrenOf(level + 1, node));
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

  void Narrow(int level, IndexRange children) {
    if (children.size() == 1) return;
    const auto weight_of = [&](int child) {
      return static_cast<std::uint64_t>(weights_(level, child, children));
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
  const Weights weights_;
  std::vector<std::uint64_t> widths_;
  std::vector<BufferSlice> slices_;
  std::vector<std::size_t> order_;
};

SliceOwners EvenOwners(const RankTree& tree) {
  return {tree, [&tree](int level, int child, IndexRange) { return tree.WeightOf(level, child); }};
}

SlicePlan PlanSlices(const RankTree& tree, int rank, SliceOwners& owners,
                     bool replicate_top = false) {
  SlicePlan plan;
  const auto self = static_cast<std::size_t>(rank);
  for (int level = 0; level < tree.levels(); ++level) {
    const std::vector<BufferSlice> before = owners.slices();
    const bool replicated = replicate_top && level == tree.levels() - 1;
    if (!replicated) owners.Divide(level);
    const std::vector<BufferSlice>& after = owners.slices();

    const int parent = tree.NodeOf(level + 1, rank);
    const IndexRange children = tree.ChildrenOf(level + 1, parent);
    SliceLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin,
                    .before = before[self],
                    .after = after[self],
                    .replicated = replicated,
                    .order = tree.SumOrderOf(level + 1, parent)};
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

// Returns the transfers of a level that come from the ranks in `senders`.
BroadcastStep ScatterStep(const SliceLevel& level, int rank, IndexRange senders) {
  BroadcastStep step{.sends = level.sends, .receives = level.receives};
  if (!senders.Contains(rank)) step.sends.clear();
  std::erase_if(step.receives, [&](const auto& link) { return !senders.Contains(link.peer); });
  return step;
}

// Returns the transfers of a level in reverse, except those to the ranks in `complete`.
BroadcastStep GatherStep(const SliceLevel& level, int rank, IndexRange complete) {
  BroadcastStep step{.sends = level.receives, .receives = level.sends};
  if (complete.Contains(rank)) step.receives.clear();
  std::erase_if(step.sends, [&](const auto& link) { return complete.Contains(link.peer); });
  return step;
}

// Adds the transfers of `rank` that move the buffer from the slices of `from` to those of `to`.
void LinkOwners(IndexRange from, const SliceOwners& before, IndexRange to, const SliceOwners& after,
                int rank, BroadcastStep& step) {
  for (int sender = from.begin; sender < from.end; ++sender) {
    for (int owner = to.begin; owner < to.end; ++owner) {
      const BufferSlice slice = before.slices()[static_cast<std::size_t>(sender)].Intersect(
          after.slices()[static_cast<std::size_t>(owner)]);
      if (slice.empty()) continue;
      if (sender == rank) step.sends.push_back({.peer = owner, .slice = slice});
      if (owner == rank) step.receives.push_back({.peer = sender, .slice = slice});
    }
  }
}

// In every node, the child at the position of the root's ancestor owns no share.
BroadcastPlan PlanTreeBroadcast(const RankTree& tree, int rank, int root) {
  const RankTree::Path path = tree.PathOf(root);
  SliceOwners owners(tree, [&](int level, int child, IndexRange siblings) {
    const int skipped = siblings.begin + path[static_cast<std::size_t>(level)] % siblings.size();
    return level >= tree.host_height() && child == skipped ? 0 : tree.WeightOf(level, child);
  });
  const SlicePlan levels = PlanSlices(tree, rank, owners);
  BroadcastPlan plan;
  for (int k = 0; k < tree.levels(); ++k) {
    plan.push_back(ScatterStep(levels[static_cast<std::size_t>(k)], rank, tree.SubtreeOf(k, root)));
  }
  for (int k = tree.levels() - 1; k >= 0; --k) {
    plan.push_back(GatherStep(levels[static_cast<std::size_t>(k)], rank, tree.SubtreeOf(k, root)));
  }
  return plan;
}

BroadcastPlan PlanScatteredBroadcast(const RankTree& tree, int rank, int root) {
  const int height = tree.host_height();
  const IndexRange host = tree.SubtreeOf(height, root);
  const auto weight_of = [&](int level, int child, IndexRange) {
    const IndexRange ranks = tree.RanksOf(level, child);
    const int weight = tree.WeightOf(level, child);
    if (level < height || !ranks.Contains(root)) return weight;
    return ranks.size() == host.size() ? 0 : level < tree.rack_height() ? weight - 1 : weight;
  };
  SliceOwners senders(tree, weight_of), owners(tree, weight_of);
  if (height > 0) senders.Divide(0);
  const SlicePlan levels = PlanSlices(tree, rank, owners);

  BroadcastPlan plan;
  if (height > 0) plan.push_back(ScatterStep(levels[0], rank, {root, root + 1}));
  BroadcastStep& scatter = plan.emplace_back();
  for (const IndexRange others : {IndexRange{0, host.begin}, IndexRange{host.end, tree.size()}}) {
    LinkOwners(host, senders, others, owners, rank, scatter);
  }
  for (int k = tree.levels() - 1; k >= 0; --k) {
    const IndexRange complete = k < height ? IndexRange{root, root + 1} : host;
    plan.push_back(GatherStep(levels[static_cast<std::size_t>(k)], rank, complete));
  }
  return plan;
}

// The chain completes each subtree before it leaves it, so it enters each rack once.
BroadcastPlan PlanChainBroadcast(const RankTree& tree, int rank, int root) {
  const int height = tree.host_height();
  std::vector<IndexRange> chain = {tree.SubtreeOf(height, root)};
  for (int k = height; k < tree.levels(); ++k) {
    const IndexRange visited = tree.SubtreeOf(k, root), parent = tree.SubtreeOf(k + 1, root);
    for (int first = parent.begin; first < parent.end; first = tree.SubtreeOf(height, first).end) {
      if (!visited.Contains(first)) chain.push_back(tree.SubtreeOf(height, first));
    }
  }
  SliceOwners local = EvenOwners(tree);
  if (height > 0) local.Divide(0);
  const SliceLevel within_host = PlanReduceScatter(tree, rank).front();

  BroadcastPlan plan;
  if (height > 0) plan.push_back(ScatterStep(within_host, rank, {root, root + 1}));
  BroadcastStep hops;
  for (std::size_t i = 1; i < chain.size(); ++i) {
    LinkOwners(chain[i - 1], local, chain[i], local, rank, hops);
  }
  hops.forwards = true;
  plan.push_back(std::move(hops));
  if (height > 0) plan.push_back(GatherStep(within_host, rank, {root, root + 1}));
  return plan;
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
    const int parent = tree.NodeOf(level + 1, rank);
    const IndexRange children = tree.ChildrenOf(level + 1, parent);
    SliceLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin,
                    .before = level == 0 ? BufferSlice::Whole() : owned,
                    .after = owned,
                    .replicated = level >= tree.host_height(),
                    .order = tree.SumOrderOf(level + 1, parent)};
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
  SliceOwners owners = EvenOwners(tree);
  return PlanSlices(tree, rank, owners);
}

std::vector<SliceOwner> PlanOwners(const RankTree& tree) {
  SliceOwners even = EvenOwners(tree);
  for (int level = 0; level < tree.levels(); ++level) even.Divide(level);
  std::vector<SliceOwner> owners;
  for (const BufferSlice slice : even.slices())
    owners.push_back({static_cast<int>(owners.size()), slice});
  std::ranges::sort(owners, {}, [](const SliceOwner& owner) { return owner.slice.begin; });
  return owners;
}

SlicePlan PlanLargeAllreduce(const RankTree& tree, int rank) {
  SliceOwners owners = EvenOwners(tree);
  return PlanSlices(tree, rank, owners, /*replicate_top=*/tree.has_two_halves());
}

BroadcastPlan PlanLargeBroadcast(const RankTree& tree, int rank, int root, BroadcastMethod method) {
  if (method == BroadcastMethod::kTree || tree.hosts() == 1)
    return PlanTreeBroadcast(tree, rank, root);
  if (method == BroadcastMethod::kScatter) return PlanScatteredBroadcast(tree, rank, root);
  return PlanChainBroadcast(tree, rank, root);
}

RoutePlan PlanRoutes(const RankTree& tree, int rank, IndexRange owners) {
  RoutePlan plan;
  std::vector<int> held(static_cast<std::size_t>(owners.size()));
  std::iota(held.begin(), held.end(), 0);
  for (int level = 0; level < tree.levels(); ++level) {
    const int parent = tree.NodeOf(level + 1, rank);
    const IndexRange children = tree.ChildrenOf(level + 1, parent);
    RouteLevel step{.children = children.size(),
                    .own_child = tree.NodeOf(level, rank) - children.begin,
                    .order = tree.SumOrderOf(level + 1, parent)};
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
