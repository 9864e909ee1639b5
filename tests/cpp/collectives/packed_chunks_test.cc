// Tests that collectives give the same bits whether or not the transport packs its chunks.
#include <algorithm>
#include <cstring>
#include <vector>

#include "collectives/tcp_ranks.h"
#include "hora/tensor/reduce_op.h"
#include "support/random_bytes.h"
#include "support/reset_connection.h"

namespace hora {
namespace packed_chunks_test {

using Bytes = std::vector<std::byte>;

constexpr int kRanks = 3;

// Returns packable bits with runs of negative zeros, and of NaN or its integer equivalent.
Bytes Operand(DType dtype, std::size_t elements, std::uint64_t seed, int rank) {
  const std::size_t size = SizeOf(ComponentOf(dtype));
  // Ranks 0 and 2 have the same zeros, so that partial sums have some too.
  Bytes bytes = RandomMixedBytes(elements * SizeOf(dtype), 2 * seed + rank % 2);
  Random random(seed);
  for (const bool is_nan : {false, true}) {
    const std::size_t begin = random() % elements;
    for (std::size_t i = begin; i < std::min(elements, begin + 3000); ++i) {
      std::memset(&bytes[i * size], is_nan ? 0xff : 0, size);
      bytes[(i + 1) * size - 1] |= std::byte{0x80};
    }
  }
  if (dtype == DType::kBool) {
    for (std::byte& each : bytes) each &= std::byte{1};
  }
  return bytes;
}

// Returns the output of a broadcast, an allgather and, if the dtype has one, an allreduce.
Bytes RunCollectives(CollectiveBackend& backend, DType dtype, Bytes& input) {
  const std::size_t size = input.size();
  Bytes outputs((kRanks + 2) * size, std::byte{0x5a});
  const auto output = [&](std::size_t index) {
    return ByteStream({std::span(outputs).subspan(index * size, size)});
  };
  const ReduceOp op = dtype == DType::kBool ? ReduceOp::kMax : ReduceOp::kSum;
  CollectiveCall call =
      AllreduceCall(Params(dtype, op), kRanks, ByteStream({std::span(input)}), output(0));
  if (backend.Supports(call.params) && IsReducible(ComponentOf(dtype))) {
    EXPECT_EQ(backend.Execute(call), Status::Ok());
  }
  call.params = {.kind = OpKind::kBroadcast, .dtype = dtype, .root_rank = 1};
  call.outputs = {output(1)};
  EXPECT_EQ(backend.Execute(call), Status::Ok());
  call.params = {.kind = OpKind::kAllgather, .dtype = dtype};
  call.bytes_per_rank.assign(kRanks, size);
  call.outputs = {output(2), output(3), output(4)};
  EXPECT_EQ(backend.Execute(call), Status::Ok());
  return outputs;
}

struct Outcome {
  std::vector<std::vector<Bytes>> outputs{kRanks};  // by rank and dtype
  std::uint64_t received_bytes = 0;
};

// A group that packs also has its connections reset, at seeded steps of its calls.
Outcome RunAllDtypes(SecurityMode mode, bool packs, std::uint64_t seed) {
  const auto transports = LoopbackTransports(kRanks, mode, std::chrono::seconds(60), packs);
  Outcome outcome;
  OnThreads(kRanks, [&](int rank) {
    Random plan(seed), resets(seed + rank);
    int resets_left = 0;
    const auto reset = [&] {
      --resets_left;
      ResetAConnection(resets);
      return Status::Ok();
    };
    NetworkBackend backend(
        SingleRankHosts(kRanks),
        {.transport = transports[rank],
         .rank = rank,
         .wait = WaitPolicy::For(kRanks, UsableCores()),
         .timeout = std::chrono::seconds(60),
         .preemption = {[&] { return resets_left > 0 && resets() % 8 == 0; }, reset}});
    for (int number = 0; number < kDTypeCount; ++number) {
      const auto dtype = static_cast<DType>(number);
      const std::size_t bytes = plan() % (std::size_t{2} << 20 >> plan() % 8);
      Bytes input = Operand(dtype, 1 + bytes / SizeOf(dtype), plan(), rank);
      resets_left = packs && number % kRanks == rank ? 1 : 0;
      outcome.outputs[rank].push_back(RunCollectives(backend, dtype, input));
    }
  });
  for (const LinkTotals& link : transports[0]->Received()) outcome.received_bytes += link.bytes;
  OnThreads(kRanks, [&](int rank) { transports[rank]->Close(std::chrono::seconds(2)); });
  return outcome;
}

TEST(PackedChunks, ResultsOfAllDtypesKeepTheirBitsUnderResets) {
  std::uint64_t seed = 1000 * static_cast<std::uint64_t>(GTEST_FLAG_GET(random_seed));
  SCOPED_TRACE(testing::Message() << "--gtest_random_seed=" << GTEST_FLAG_GET(random_seed));
  for (const SecurityMode mode : {SecurityMode::kTls, SecurityMode::kChecksum}) {
    const Outcome expected = RunAllDtypes(mode, /*packs=*/false, ++seed);
    const Outcome actual = RunAllDtypes(mode, /*packs=*/true, seed);
    EXPECT_LT(actual.received_bytes, expected.received_bytes);
    for (int rank = 0; rank < kRanks; ++rank) {
      for (int number = 0; number < kDTypeCount; ++number) {
        EXPECT_TRUE(actual.outputs[rank][number] == expected.outputs[rank][number])
            << ToString(static_cast<DType>(number)) << " on rank " << rank;
      }
    }
  }
}

}  // namespace packed_chunks_test
}  // namespace hora
