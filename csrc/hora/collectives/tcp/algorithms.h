// TCP collective algorithms. TcpBackend calls them with a validated call of more than one rank. All
// ranks pass equal parameters and sizes, so they queue matching transfers in the same order. Each
// algorithm finishes the exchange before it returns.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "hora/collectives/chunks.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/tcp/exchange.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {

// Bytes that are staged, or forwarded to the next rank, at a time.
inline constexpr std::size_t kTcpChunkBytes = 256u << 10;
// Up to this size, summed over all ranks, algorithms minimize rounds instead of bytes sent.
inline constexpr std::uint64_t kTcpSmallBytes = 64u << 10;
// From this group size on, a ring has fewer connections to serve than a direct exchange.
inline constexpr int kTcpRingMinRanks = 5;
// Minimum slice size for the ring.
inline constexpr std::uint64_t kTcpRingMinSliceBytes = 64u << 10;

// Scratch memory for the peers' operands in one step. Reused across calls.
class TcpStaging {
 public:
  std::span<std::byte> Of(std::size_t bytes) { return EnsureCapacity(memory_, bytes); }

  std::vector<const std::byte*> sources;  // operand pointers for Reduce

 private:
  std::vector<std::byte> memory_;
};

Status TcpAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call);
Status TcpReducescatter(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call);
Status TcpAllgather(TcpExchange& exchange, CollectiveCall& call);
Status TcpAlltoall(TcpExchange& exchange, CollectiveCall& call);
Status TcpBroadcast(TcpExchange& exchange, CollectiveCall& call);

// The algorithms that TcpAllreduce chooses from.
// Every rank receives all operands and reduces them in rank order.
Status TcpGatheredAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call);
// Rank r receives slice r from all ranks, reduces it in rank order and sends the result to all.
Status TcpSlicedAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call);
// Ring allreduce. Slice s is reduced starting at rank s, so not in rank order.
Status TcpRingAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call);

}  // namespace hora
