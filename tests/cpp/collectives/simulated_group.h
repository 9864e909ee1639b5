// CollectiveRunners of all ranks in a simulated network, and calls with known results.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <functional>
#include <memory>
#include <numeric>
#include <span>
#include <utility>
#include <vector>

#include "hora/collectives/network/collective_runner.h"
#include "support/simulated_network.h"
#include "support/status_assertions.h"

namespace hora::simulated {

using Words = std::vector<std::uint32_t>;
using Counts = std::vector<std::size_t>;  // of words
inline constexpr std::uint32_t kUnwritten = 0xDEADBEEF;

using HostSizes = std::vector<int>;

inline HostSizes EqualHosts(int hosts, int ranks = 1) {
  return HostSizes(static_cast<std::size_t>(hosts), ranks);
}

// Returns options with random delays. With an odd seed, every send waits for its receive.
inline SimulatedNetworkOptions Jitter(int seed) {
  return {static_cast<std::uint64_t>(seed), 5000, seed % 2 == 1};
}

// One collective on all ranks. Everything is indexed by rank. The calls refer to the buffers.
struct GroupCall {
  std::vector<NetworkCall> calls;
  std::vector<Words> inputs;
  std::vector<Words> outputs;
  std::vector<Words> expected;

  GroupCall(int size, OpKind kind)
      : calls(static_cast<std::size_t>(size)),
        inputs(calls.size()),
        outputs(calls.size()),
        expected(calls.size()) {
    for (NetworkCall& call : calls) {
      call.call.params.kind = kind;
      call.call.params.dtype = DType::kUInt32;
      call.call.size = size;
    }
  }

  void SetRoot(NetworkCall::Rooted rooted, int root) {
    for (NetworkCall& call : calls) {
      call.rooted = rooted;
      call.root = root;
    }
  }
};

inline Words Operand(std::size_t rank, std::size_t count) {
  Words words(count);
  for (std::size_t i = 0; i < count; ++i) {
    const auto mixed = static_cast<std::uint32_t>((i + 1) * 2654435761u + rank * 40503u);
    words[i] = mixed * mixed ^ (mixed >> 7);
  }
  return words;
}

inline std::size_t Total(const Counts& counts) {
  return std::accumulate(counts.begin(), counts.end(), std::size_t{0});
}

// Returns consecutive streams over `words`. Longer streams have two segments, as in a fused batch.
inline std::vector<ByteStream> Streams(Words& words, const Counts& counts) {
  std::vector<ByteStream> streams;
  std::span<std::byte> rest = std::as_writable_bytes(std::span(words));
  for (const std::size_t count : counts) {
    const std::span<std::byte> block = rest.first(count * 4);
    const std::size_t split = count / 3 * 4;
    streams.push_back(split == 0 ? ByteStream({block})
                                 : ByteStream({block.first(split), block.subspan(split)}));
    rest = rest.subspan(block.size());
  }
  return streams;
}

inline Words SumOfOperands(std::size_t size, std::size_t count, const RankSet& absent = {}) {
  Words sum(count);
  for (std::size_t rank = 0; rank < size; ++rank) {
    if (absent.Contains(static_cast<int>(rank))) continue;
    std::ranges::transform(sum, Operand(rank, count), sum.begin(), std::plus());
  }
  return sum;
}

inline GroupCall Barrier(int size) { return {size, OpKind::kBarrier}; }

inline GroupCall Allreduce(int size, std::size_t count, bool in_place = true,
                           const RankSet& absent = {}) {
  GroupCall group(size, OpKind::kAllreduce);
  group.expected.assign(group.calls.size(), SumOfOperands(group.calls.size(), count, absent));
  for (std::size_t rank = 0; rank < group.calls.size(); ++rank) {
    CollectiveCall& call = group.calls[rank].call;
    group.outputs[rank].assign(count, kUnwritten);
    Words& input = in_place ? group.outputs[rank] : group.inputs[rank];
    input = Operand(rank, count);
    call.bytes_per_rank = {count * 4};
    call.absent = absent;
    if (!absent.Contains(static_cast<int>(rank))) call.inputs = Streams(input, {count});
    call.outputs = Streams(group.outputs[rank], {count});
  }
  return group;
}

inline GroupCall Reduce(int size, std::size_t count, int root) {
  GroupCall group = Allreduce(size, count);
  group.SetRoot(NetworkCall::Rooted::kReduce, root);
  for (std::size_t rank = 0; rank < group.calls.size(); ++rank) {
    if (std::cmp_equal(rank, root)) continue;
    group.expected[rank] = group.outputs[rank];
    if (rank % 2 == 0) group.calls[rank].call.outputs.clear();
  }
  return group;
}

inline GroupCall Broadcast(int size, std::size_t count, int root) {
  GroupCall group(size, OpKind::kBroadcast);
  const auto source = static_cast<std::size_t>(root);
  group.inputs[source] = Operand(source, count);
  group.calls[source].call.inputs = Streams(group.inputs[source], {count});
  group.expected.assign(group.calls.size(), group.inputs[source]);
  for (std::size_t rank = 0; rank < group.calls.size(); ++rank) {
    CollectiveCall& call = group.calls[rank].call;
    group.outputs[rank].assign(count, kUnwritten);
    call.params.root_rank = root;
    call.bytes_per_rank = {count * 4};
    call.outputs = Streams(group.outputs[rank], {count});
  }
  return group;
}

inline GroupCall Allgather(const Counts& counts) {
  GroupCall group(static_cast<int>(counts.size()), OpKind::kAllgather);
  Words all;
  for (std::size_t rank = 0; rank < counts.size(); ++rank) {
    CollectiveCall& call = group.calls[rank].call;
    group.inputs[rank] = Operand(rank, counts[rank]);
    group.outputs[rank].assign(Total(counts), kUnwritten);
    all.insert(all.end(), group.inputs[rank].begin(), group.inputs[rank].end());
    for (const std::size_t count : counts) call.bytes_per_rank.push_back(count * 4);
    call.inputs = Streams(group.inputs[rank], {counts[rank]});
    call.outputs = Streams(group.outputs[rank], counts);
  }
  group.expected.assign(counts.size(), all);
  return group;
}

inline GroupCall Reducescatter(const Counts& counts) {
  GroupCall group(static_cast<int>(counts.size()), OpKind::kReducescatter);
  const Words sum = SumOfOperands(counts.size(), Total(counts));
  const std::uint32_t* next = sum.data();
  for (std::size_t rank = 0; rank < counts.size(); next += counts[rank++]) {
    CollectiveCall& call = group.calls[rank].call;
    group.inputs[rank] = Operand(rank, sum.size());
    group.outputs[rank].assign(counts[rank], kUnwritten);
    group.expected[rank].assign(next, next + counts[rank]);
    for (const std::size_t count : counts) call.bytes_per_rank.push_back(count * 4);
    call.inputs = Streams(group.inputs[rank], counts);
    call.outputs = Streams(group.outputs[rank], {counts[rank]});
  }
  return group;
}

// `count_of(source, destination)` returns the size of a block.
inline GroupCall Alltoall(int size, const std::function<std::size_t(int, int)>& count_of) {
  GroupCall group(size, OpKind::kAlltoall);
  for (int rank = 0; rank < size; ++rank) {
    const auto self = static_cast<std::size_t>(rank);
    Counts sent;
    Counts received;
    for (int peer = 0; peer < size; ++peer) {
      sent.push_back(count_of(rank, peer));
      received.push_back(count_of(peer, rank));
    }
    group.inputs[self] = Operand(self, Total(sent));
    group.outputs[self].assign(Total(received), kUnwritten);
    group.calls[self].call.inputs = Streams(group.inputs[self], sent);
    group.calls[self].call.outputs = Streams(group.outputs[self], received);
    const std::uint32_t* next = group.inputs[self].data();
    for (std::size_t peer = 0; peer < sent.size(); next += sent[peer++]) {
      group.expected[peer].insert(group.expected[peer].end(), next, next + sent[peer]);
    }
  }
  return group;
}

inline GroupCall Gather(int size, std::size_t count, int root) {
  GroupCall group = Alltoall(size, [&](int, int to) { return to == root ? count : 0; });
  group.SetRoot(NetworkCall::Rooted::kGather, root);
  return group;
}

inline GroupCall Scatter(int size, std::size_t count, int root) {
  GroupCall group = Alltoall(size, [&](int from, int) { return from == root ? count : 0; });
  group.SetRoot(NetworkCall::Rooted::kScatter, root);
  return group;
}

// Owns the network and the runners. Runs on the calling thread.
class Group {
 public:
  explicit Group(const HostSizes& host_sizes, const SimulatedNetworkOptions& options = {},
                 bool knows_racks = true)
      : layout_(host_sizes), network_(layout_, options), ranks_(Index(layout_.size())) {
    for (int rank = 0; rank < size(); ++rank) {
      Rank& state = ranks_[Index(rank)];
      state.endpoint = network_.transport(rank).Open({.wake = [this, rank] { Wake(rank); }});
      state.runner = std::make_unique<CollectiveRunner>(
          *state.endpoint,
          NetworkGroup{rank, layout_, {}, knows_racks ? options.racks : std::vector<int>()});
    }
  }

  int size() const { return layout_.size(); }
  SimulatedNetwork& network() { return network_; }
  Endpoint& endpoint(int rank) { return *ranks_[Index(rank)].endpoint; }
  CollectiveRunner& runner(int rank) { return *ranks_[Index(rank)].runner; }
  std::vector<FinishedCall>& finished(int rank) { return ranks_[Index(rank)].finished; }
  void Wake(int rank) { awake_.push_back(rank); }
  // Destroys a rank's runner, so that a test can use its endpoint.
  void StopRunner(int rank) { ranks_[Index(rank)].runner.reset(); }

  void StartOn(int rank, GroupCall& group, std::uint64_t operation) {
    group.calls[Index(rank)].operation = operation;
    runner(rank).Start(std::move(group.calls[Index(rank)]));
    Wake(rank);
  }

  // Returns the number of the operation.
  std::uint64_t Start(GroupCall& group) {
    ++last_operation_;
    for (int rank = 0; rank < size(); ++rank) StartOn(rank, group, last_operation_);
    return last_operation_;
  }

  void RunUntilIdle() {
    do {
      while (!awake_.empty()) {
        const int rank = awake_.back();
        awake_.pop_back();
        if (ranks_[Index(rank)].runner == nullptr) continue;
        while (runner(rank).NeedsAttention()) runner(rank).Progress(finished(rank));
      }
    } while (network_.Step());
  }

  // Runs the started calls, and expects `count` successes per rank and no remaining message.
  void Finish(std::size_t count) {
    RunUntilIdle();
    for (int rank = 0; rank < size(); ++rank) {
      const std::vector<FinishedCall> calls = std::exchange(finished(rank), {});
      ASSERT_EQ(calls.size(), count) << "rank " << rank;
      for (const FinishedCall& call : calls) ASSERT_OK(call.status);
    }
    ASSERT_EQ(network_.unmatched(), 0u);
  }

  // Runs a call, checks its results and returns its traffic.
  SimulatedTraffic Check(GroupCall group) {
    const OpKind kind = group.calls[0].call.params.kind;
    network_.ResetTraffic();
    Start(group);
    Finish(1);
    EXPECT_TRUE(group.outputs == group.expected)
        << ToString(kind) << ", root " << group.calls[0].root << ", " << group.outputs[0].size()
        << " words on rank 0";
    return network_.traffic();
  }

 private:
  struct Rank {
    std::unique_ptr<Endpoint> endpoint;
    std::unique_ptr<CollectiveRunner> runner;
    std::vector<FinishedCall> finished;
  };

  static std::size_t Index(int rank) { return static_cast<std::size_t>(rank); }

  const HostLayout layout_;
  SimulatedNetwork network_;
  std::vector<Rank> ranks_;
  std::vector<int> awake_;
  std::uint64_t last_operation_ = 0;
};

}  // namespace hora::simulated
