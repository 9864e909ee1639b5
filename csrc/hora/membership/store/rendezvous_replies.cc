#include "hora/membership/store/rendezvous_replies.h"

#include <algorithm>
#include <cstddef>
#include <numeric>
#include <string>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr std::uint64_t kMinRelayFanOut = 2;
constexpr std::uint64_t kEncodingBytesPerPayload = 16;  // its offset, length, padding and count

RendezvousReply MergeEqualPayloads(const RendezvousReply& reply) {
  RendezvousReply merged{.generation = reply.generation, .payloads = {}};
  for (const std::string& payload : reply.payloads) {
    if (merged.payloads.empty() || merged.payloads.back() != payload) {
      merged.payloads.push_back(payload);
      merged.counts.push_back(0);
    }
    ++merged.counts.back();
  }
  if (merged.payloads.size() == reply.payloads.size()) merged.counts.clear();
  return merged;
}

int RelayFanOut(const RendezvousReply& reply, std::uint64_t ranks, std::uint64_t send_limit) {
  if (send_limit == 0) return 0;
  std::uint64_t bytes = 0;
  for (const std::string& payload : reply.payloads) {
    bytes += payload.size() + kEncodingBytesPerPayload;
  }
  const std::uint64_t fan_out = std::max(kMinRelayFanOut, send_limit / bytes);
  return fan_out < ranks ? static_cast<int>(fan_out) : 0;
}

}  // namespace

std::optional<int> RelayTree::ParentOf(int rank) const {
  if (fan_out == 0 || rank < fan_out) return std::nullopt;
  return rank / fan_out - 1;
}

std::vector<int> RelayTree::ChildrenOf(int rank) const {
  std::vector<int> children;
  const std::int64_t first = (std::int64_t{rank} + 1) * fan_out;
  for (std::int64_t child = first; child < std::min<std::int64_t>(first + fan_out, size); ++child) {
    children.push_back(static_cast<int>(child));
  }
  return children;
}

std::vector<RendezvousState::Outcome> PlanReplies(RendezvousState::Outcome completed,
                                                  std::uint64_t send_limit) {
  const RendezvousReply& all = std::get<RendezvousReply>(completed.reply);
  RendezvousReply merged = MergeEqualPayloads(all);
  merged.relay_fan_out = RelayFanOut(merged, all.payloads.size(), send_limit);
  const RelayTree tree{static_cast<int>(all.payloads.size()), merged.relay_fan_out};
  // The store's own children come first, followed by those of each parent.
  std::vector<RendezvousState::Outcome> outcomes{{{}, std::move(merged)}};
  for (int rank = 0; rank < tree.size; ++rank) {
    const std::optional<int> parent = tree.ParentOf(rank);
    if (parent && rank % tree.fan_out == 0) {
      outcomes.push_back(
          {{},
           RendezvousReply{.generation = all.generation,
                           .payloads = {all.payloads[static_cast<std::size_t>(*parent)]},
                           .relay_fan_out = tree.fan_out}});
    }
    outcomes.back().members.push_back(completed.members[static_cast<std::size_t>(rank)]);
  }
  return outcomes;
}

Result<RendezvousResult> ReadReply(RendezvousReply reply, int rank, int size) {
  if (reply.counts.empty()) reply.counts.assign(reply.payloads.size(), 1);
  const std::int64_t count =
      std::accumulate(reply.counts.begin(), reply.counts.end(), std::int64_t{0});
  const int expected = RelayTree{size, reply.relay_fan_out}.ParentOf(rank) ? 1 : size;
  if (count != expected || reply.counts.size() != reply.payloads.size()) {
    return Fail(
        Error(StatusCode::kInternal, "the reply has {} payloads, expected {}", count, expected));
  }
  RendezvousResult result{
      .generation = reply.generation, .payloads = {}, .relay_fan_out = reply.relay_fan_out};
  for (std::size_t run = 0; run < reply.counts.size(); ++run) {
    result.payloads.insert(result.payloads.end(), reply.counts[run], reply.payloads[run]);
  }
  return result;
}

}  // namespace hora
