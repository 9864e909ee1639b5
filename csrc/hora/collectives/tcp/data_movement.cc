// Allgather, alltoall and broadcast over TCP.
#include <numeric>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/tcp/algorithms.h"

namespace hora {
namespace {

// Maximum number of peers with transfers in flight.
constexpr int kPeersAtOnce = 8;

// Calls round(to, from) for the peers at distance 1, 2, …, with at most kPeersAtOnce rounds in
// flight. This cannot deadlock, because all peers have already queued the slowest rank's round.
template <class Round>
Status ExchangePairs(TcpExchange& exchange, Round round) {
  for (int distance = 1; distance < exchange.size(); ++distance) {
    if (const int earlier = distance - kPeersAtOnce; earlier > 0) {
      const int to = exchange.After(earlier);
      const int from = exchange.After(-earlier);
      Status status = exchange.AwaitSent(to, exchange.QueuedTo(to));
      if (status.ok()) status = exchange.AwaitReceived(from, exchange.QueuedFrom(from));
      if (!status.ok()) return status;
    }
    round(exchange.After(distance), exchange.After(-distance));
  }
  return exchange.Finish();
}

// A block received from the previous rank in the ring, and whether to forward it to the next.
struct Block {
  ByteStream* stream = nullptr;
  bool forward = false;
};

// Receives `blocks` in order and forwards each chunk as soon as it arrives.
Status ReceiveAndForward(TcpExchange& exchange, std::span<const Block> blocks) {
  const int previous = exchange.After(-1);
  const int next = exchange.After(1);
  std::uint64_t end = exchange.QueuedFrom(previous);
  for (const Block& block : blocks) {
    exchange.Receive(previous, *block.stream, 0, block.stream->size());
  }
  for (const Block& block : blocks) {
    const std::uint64_t bytes = block.stream->size();
    for (std::uint64_t at = 0; at < bytes; at += kTcpChunkBytes) {
      const std::uint64_t count = std::min<std::uint64_t>(bytes - at, kTcpChunkBytes);
      end += count;
      if (!block.forward) continue;
      Status status = exchange.AwaitReceived(previous, end);
      if (status.ok()) status = exchange.Pass();
      if (!status.ok()) return status;
      exchange.Send(next, *block.stream, at, count);
    }
  }
  return exchange.Finish();
}

Status BroadcastByTree(TcpExchange& exchange, CollectiveCall& call) {
  const int size = exchange.size();
  const int root = call.params.root_rank;
  const int position = (exchange.rank() - root + size) % size;  // position in the binomial tree
  const std::uint64_t bytes = call.bytes_per_rank[0];
  // A rank that has the data sends it to the rank `distance` after itself, then halves `distance`.
  int distance = 1;
  while (distance < size && (position & distance) == 0) distance *= 2;
  if (position != 0) {
    const int from = (exchange.rank() - distance + size) % size;
    exchange.Receive(from, call.outputs[0], 0, bytes);
    if (Status status = exchange.AwaitReceived(); !status.ok()) return status;
  }
  ByteStream& stream = position == 0 ? call.inputs[0] : call.outputs[0];
  for (distance /= 2; distance > 0; distance /= 2) {
    if (position + distance < size) exchange.Send(exchange.After(distance), stream, 0, bytes);
  }
  return exchange.Finish();
}

}  // namespace

Status TcpAllgather(TcpExchange& exchange, CollectiveCall& call) {
  const auto rank = static_cast<std::size_t>(exchange.rank());
  ByteStream& own = call.inputs[0];
  CopySegments(own, call.outputs[rank], 0, own.size());
  const std::uint64_t total =
      std::accumulate(call.bytes_per_rank.begin(), call.bytes_per_rank.end(), std::uint64_t{0});
  if (exchange.size() == 2 || total <= kTcpSmallBytes) {
    return ExchangePairs(exchange, [&](int to, int from) {
      exchange.Send(to, own, 0, own.size());
      ByteStream& output = call.outputs[static_cast<std::size_t>(from)];
      exchange.Receive(from, output, 0, output.size());
    });
  }
  exchange.Send(exchange.After(1), own, 0, own.size());
  std::vector<Block> blocks;
  for (int distance = 1; distance < exchange.size(); ++distance) {
    const auto source = static_cast<std::size_t>(exchange.After(-distance));
    blocks.push_back({&call.outputs[source], distance + 1 < exchange.size()});
  }
  return ReceiveAndForward(exchange, blocks);
}

Status TcpAlltoall(TcpExchange& exchange, CollectiveCall& call) {
  const auto rank = static_cast<std::size_t>(exchange.rank());
  CopySegments(call.inputs[rank], call.outputs[rank], 0, call.inputs[rank].size());
  return ExchangePairs(exchange, [&](int to, int from) {
    ByteStream& input = call.inputs[static_cast<std::size_t>(to)];
    exchange.Send(to, input, 0, input.size());
    ByteStream& output = call.outputs[static_cast<std::size_t>(from)];
    exchange.Receive(from, output, 0, output.size());
  });
}

Status TcpBroadcast(TcpExchange& exchange, CollectiveCall& call) {
  const int root = call.params.root_rank;
  const bool is_root = exchange.rank() == root;
  ByteStream& output = call.outputs[0];
  if (is_root) CopySegments(call.inputs[0], output, 0, output.size());
  if (exchange.size() == 2 || call.bytes_per_rank[0] <= kTcpSmallBytes) {
    return BroadcastByTree(exchange, call);
  }
  if (is_root) {
    exchange.Send(exchange.After(1), call.inputs[0], 0, output.size());
    return exchange.Finish();
  }
  const Block block{&output, exchange.After(1) != root};
  return ReceiveAndForward(exchange, std::span(&block, 1));
}

}  // namespace hora
