// Alltoall, gather and scatter. Each rank knows only the sizes of its own blocks.
#include <cstdint>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/network/tree_algorithms.h"

namespace hora {
namespace {

void CopyOwnAlltoallBlock(const ScheduleContext& context) {
  const auto self = static_cast<std::size_t>(context.rank);
  ByteStream& input = context.call.inputs[self];
  ByteStream& output = context.call.outputs[self];
  if (input.size() == output.size()) {
    context.schedule.Copy(MemoryRange(input), MemoryRange(output));
  } else {
    context.schedule.RecordMismatch(context.rank, input.size());
  }
}

// A bundle is a sequence of these headers. The block follows its header unless it is sent directly.
// Empty blocks have no header.
struct BundleEntry {
  std::uint32_t source = 0;
  std::uint32_t destination = 0;
  std::uint64_t bytes = 0;

  bool is_direct() const { return bytes > kMaxRoutedBlockBytes; }
  std::size_t routed_bytes() const { return is_direct() ? 0 : bytes; }
};

// The state of a routed alltoall. Stage 0 sends the large blocks, and stage k + 1 exchanges the
// bundles of level k. The bundles tell every rank the size of each block that is sent to it.
class BundleRouter {
 public:
  BundleRouter(const ScheduleContext& context, const RoutePlan& plan)
      : context_(context),
        plan_(plan),
        size_(static_cast<std::size_t>(context.tree.size())),
        direct_receives_(size_),
        bundle_receives_(plan.size()) {}

  void AddFirstStage() {
    ChunkSchedule& schedule = context_.schedule;
    for (std::size_t distance = 1; distance < size_; ++distance) {
      const std::size_t peer = (static_cast<std::size_t>(context_.rank) + distance) % size_;
      ByteStream& input = context_.call.inputs[peer];
      ByteStream& output = context_.call.outputs[peer];
      if (output.size() > kMaxRoutedBlockBytes) {
        direct_receives_[peer] = schedule.ReceiveBlock(static_cast<int>(peer), output);
      }
      if (input.empty()) continue;
      const BundleEntry entry{static_cast<std::uint32_t>(context_.rank),
                              static_cast<std::uint32_t>(peer), input.size()};
      input.Gather(0, Append(held_, entry));
      if (entry.is_direct()) schedule.Send(static_cast<int>(peer), input);
    }
  }

  void AddReceives(std::size_t level) {
    for (const RouteLevel::Link& link : plan_[level].receives) {
      bundle_receives_[level].push_back(context_.schedule.ReceiveAnySize(link.peer));
    }
  }

  // Runs when the bundles of all levels below `level` have arrived.
  Status Continue(std::size_t level) {
    std::vector<std::byte> previous = std::exchange(held_, {});
    std::vector<std::span<const std::byte>> arrived = {previous};
    if (level > 0) {
      for (const std::size_t transfer : bundle_receives_[level - 1]) {
        arrived.push_back(context_.schedule.payload(transfer));
      }
    }
    const bool is_valid = level < plan_.size() ? Forward(level, arrived) : Deliver(arrived);
    if (is_valid) return Status::Ok();
    return {StatusCode::kInternal,
            "alltoall: a peer sent an invalid bundle. All ranks must run the same version of hora"};
  }

 private:
  using Bundles = std::vector<std::span<const std::byte>>;

  // Returns the space for the block.
  static std::span<std::byte> Append(std::vector<std::byte>& bundle, const BundleEntry& entry) {
    const std::size_t offset = bundle.size();
    bundle.resize(offset + sizeof(entry) + entry.routed_bytes());
    std::memcpy(bundle.data() + offset, &entry, sizeof(entry));
    return std::span(bundle).last(entry.routed_bytes());
  }

  // Calls visit(entry, block). Returns false if an entry is invalid or `visit` returns false.
  template <class Visit>
  bool ForEachEntry(const Bundles& bundles, Visit visit) const {
    for (std::span<const std::byte> rest : bundles) {
      while (!rest.empty()) {
        BundleEntry entry;
        if (rest.size() < sizeof(entry)) return false;
        std::memcpy(&entry, rest.data(), sizeof(entry));
        rest = rest.subspan(sizeof(entry));
        if (entry.source >= size_ || entry.destination >= size_ || entry.bytes == 0 ||
            entry.source == entry.destination || entry.routed_bytes() > rest.size() ||
            !visit(entry, rest.first(entry.routed_bytes()))) {
          return false;
        }
        rest = rest.subspan(entry.routed_bytes());
      }
    }
    return true;
  }

  bool Forward(std::size_t k, const Bundles& arrived) {
    const RouteLevel& level = plan_[k];
    std::vector<std::vector<std::byte>>& bundles = sent_.emplace_back(level.sends.size());
    std::vector<std::vector<std::byte>*> bundle_for(size_);
    for (const int block : level.kept) bundle_for[static_cast<std::size_t>(block)] = &held_;
    for (std::size_t i = 0; i < bundles.size(); ++i) {
      for (const int block : level.sends[i].blocks) {
        bundle_for[static_cast<std::size_t>(block)] = &bundles[i];
      }
    }
    const auto forward = [&](const BundleEntry& entry, std::span<const std::byte> block) {
      std::vector<std::byte>* const bundle = bundle_for[entry.destination];
      if (bundle != nullptr) std::copy(block.begin(), block.end(), Append(*bundle, entry).begin());
      return bundle != nullptr;
    };
    if (!ForEachEntry(arrived, forward)) return false;
    for (std::size_t i = 0; i < bundles.size(); ++i) {
      context_.schedule.SendInStage(k + 1, level.sends[i].peer,
                                    MemoryRange(bundles[i].data(), bundles[i].size()).ToStream());
    }
    return true;
  }

  bool Deliver(const Bundles& arrived) {
    std::vector<std::uint64_t> sizes(size_);
    const auto deliver = [&](const BundleEntry& entry, std::span<const std::byte> block) {
      if (std::cmp_not_equal(entry.destination, context_.rank)) return false;
      if (std::exchange(sizes[entry.source], entry.bytes) != 0) return false;
      ByteStream& output = context_.call.outputs[entry.source];
      if (output.size() == entry.bytes) output.Scatter(0, block);
      return true;
    };
    if (!ForEachEntry(arrived, deliver)) return false;
    ChunkSchedule& schedule = context_.schedule;
    for (std::size_t source = 0; source < size_; ++source) {
      const int peer = static_cast<int>(source);
      if (peer == context_.rank || sizes[source] == context_.call.outputs[source].size()) continue;
      schedule.RecordMismatch(peer, sizes[source]);
      const bool is_direct = sizes[source] > kMaxRoutedBlockBytes;
      // The sender of a direct block waits for a receive, even for one that rejects the block.
      if (is_direct && !direct_receives_[source]) schedule.ReceiveBlock(peer, {});
      if (!is_direct && direct_receives_[source]) schedule.Abandon(*direct_receives_[source]);
    }
    return true;
  }

  const ScheduleContext context_;
  const RoutePlan& plan_;
  const std::size_t size_;
  std::vector<std::optional<std::size_t>> direct_receives_;  // transfers, by source
  std::vector<std::vector<std::size_t>> bundle_receives_;    // transfers, by level
  std::vector<std::byte> held_;                              // the entries that stay on this rank
  std::vector<std::vector<std::vector<std::byte>>> sent_;    // bundles, by level and link
};

void CheckAlltoallStreams(const std::vector<ByteStream>& streams, const RankTree& tree) {
  Check(std::cmp_equal(streams.size(), tree.size()), "an alltoall has one stream per rank");
}

}  // namespace

void ScheduleDirectAlltoall(const ScheduleContext& context, IndexRange senders,
                            IndexRange receivers) {
  const bool sends = senders.Contains(context.rank);
  const bool receives = receivers.Contains(context.rank);
  if (sends) CheckAlltoallStreams(context.call.inputs, context.tree);
  if (receives) CheckAlltoallStreams(context.call.outputs, context.tree);
  // Empty blocks are sent too, because the receiver may expect another size.
  for (int distance = 1; distance < context.tree.size(); ++distance) {
    const int peer = (context.rank + distance) % context.tree.size();
    const auto index = static_cast<std::size_t>(peer);
    if (sends && receivers.Contains(peer)) context.schedule.Send(peer, context.call.inputs[index]);
    if (receives && senders.Contains(peer)) {
      context.schedule.ReceiveBlock(peer, context.call.outputs[index]);
    }
  }
  if (sends && receives) CopyOwnAlltoallBlock(context);
  context.schedule.EndStage();
}

void ScheduleRoutedAlltoall(const ScheduleContext& context, const RoutePlan& plan) {
  CheckAlltoallStreams(context.call.inputs, context.tree);
  CheckAlltoallStreams(context.call.outputs, context.tree);
  const auto router = std::make_shared<BundleRouter>(context, plan);
  router->AddFirstStage();
  for (std::size_t level = 0; level <= plan.size(); ++level) {
    if (level > 0) router->AddReceives(level - 1);
    if (level == plan.size()) CopyOwnAlltoallBlock(context);
    context.schedule.EndStage([router, level] { return router->Continue(level); });
  }
}

}  // namespace hora
