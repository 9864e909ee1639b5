// Tests that the bits of a reduction depend only on its operands, the layout and the racks.
#include <gtest/gtest.h>

#include <bit>
#include <vector>

#include "collectives/simulated_group.h"
#include "hora/kernels/reduce/reduce.h"
#include "support/random.h"

namespace hora::simulated {
namespace {

// Every operand repeats a pattern of this many words. It is prime, so each element of the pattern
// occurs in all slices and chunks.
constexpr std::size_t kPatternWords = 13;

// Returns finite values whose sums depend on the order. Each 16-bit half is a finite float too.
std::vector<Words> RandomPatterns(int size, DType dtype) {
  Random random(7);
  std::vector<Words> patterns(static_cast<std::size_t>(size), Words(kPatternWords));
  for (Words& pattern : patterns) {
    for (std::uint32_t& word : pattern) {
      word = static_cast<std::uint32_t>(random());
      if (dtype != DType::kInt32) word = (word & 0x83FF83FF) | 0x3C003C00;
    }
  }
  return patterns;
}

void RepeatPattern(const Words& pattern, std::size_t first, Words& words) {
  for (std::size_t i = 0; i < words.size(); ++i) words[i] = pattern[(first + i) % kPatternWords];
}

// Replaces the reduction and the operands of a call.
GroupCall WithOperands(GroupCall call, const ReduceSpec& spec, const std::vector<Words>& patterns) {
  for (std::size_t rank = 0; rank < patterns.size(); ++rank) {
    CollectiveCall& own = call.calls[rank].call;
    own.params.dtype = spec.dtype;
    own.params.reduce_op = spec.op;
    own.params.prescale = spec.prescale;
    own.params.postscale = spec.postscale;
    own.divisor = spec.divisor;
    const bool in_place = call.inputs[rank].empty();
    RepeatPattern(patterns[rank], 0, in_place ? call.outputs[rank] : call.inputs[rank]);
  }
  return call;
}

Words ReducePatterns(Group& group, const ReduceSpec& spec, const std::vector<Words>& patterns) {
  GroupCall call = WithOperands(Allreduce(group.size(), kPatternWords), spec, patterns);
  group.Start(call);
  group.Finish(1);
  return call.outputs[0];
}

// Checks that all algorithms give `result`.
void CheckEqualBits(Group& group, const ReduceSpec& spec, const std::vector<Words>& patterns,
                    const Words& result) {
  const int size = group.size();
  for (const std::size_t count : {5u, 3100u, 70'000u}) {
    GroupCall allreduce = WithOperands(Allreduce(size, count), spec, patterns);
    for (Words& expected : allreduce.expected) RepeatPattern(result, 0, expected);
    group.Check(std::move(allreduce));

    GroupCall reduce = WithOperands(Reduce(size, count, 1), spec, patterns);
    reduce.expected = reduce.outputs;
    RepeatPattern(result, 0, reduce.expected[1]);
    group.Check(std::move(reduce));

    Counts counts(patterns.size(), 3);
    counts[1] = count;
    GroupCall scatter = WithOperands(Reducescatter(counts), spec, patterns);
    for (std::size_t rank = 0, first = 0; rank < counts.size(); first += counts[rank++]) {
      RepeatPattern(result, first, scatter.expected[rank]);
    }
    group.Check(std::move(scatter));
  }
}

Words ReduceInRankOrder(const ReduceSpec& spec, const std::vector<Words>& patterns) {
  std::vector<const std::byte*> sources;
  for (const Words& pattern : patterns) sources.push_back(std::as_bytes(std::span(pattern)).data());
  Words result(kPatternWords);
  std::byte* const to = std::as_writable_bytes(std::span(result)).data();
  hora::Reduce(spec, sources, {&to, 1}, kPatternWords * 4 / SizeOf(spec.dtype));
  return result;
}

std::vector<HostSizes> MultiLevelLayouts() { return {{2, 1}, {1, 4, 2}, EqualHosts(19)}; }

TEST(CollectiveRunnerBits, DoNotDependOnSizePositionOrAlgorithm) {
  for (const HostSizes& hosts : MultiLevelLayouts()) {
    Group group(hosts, Jitter(1));
    for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16}) {
      const std::vector<Words> patterns = RandomPatterns(group.size(), dtype);
      for (const ReduceSpec& spec :
           {ReduceSpec{dtype, ReduceOp::kSum},
            ReduceSpec{dtype, ReduceOp::kAverage, 0.3, 1.7, group.size()}}) {
        SCOPED_TRACE(testing::Message() << ToString(dtype) << " on " << hosts.size() << " hosts");
        CheckEqualBits(group, spec, patterns, ReducePatterns(group, spec, patterns));
      }
    }
  }
}

TEST(CollectiveRunnerBits, HalvedAllreduceEqualsASmallOne) {
  for (const HostSizes& hosts : {EqualHosts(2), HostSizes{3, 2}}) {
    Group group(hosts, Jitter(1));
    for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16}) {
      const ReduceSpec spec{dtype, ReduceOp::kAverage, 0.3, 1.7, group.size()};
      const std::vector<Words> patterns = RandomPatterns(group.size(), dtype);
      const Words result = ReducePatterns(group, spec, patterns);
      GroupCall halved = WithOperands(Allreduce(group.size(), 600'000), spec, patterns);
      for (Words& expected : halved.expected) RepeatPattern(result, 0, expected);
      group.Check(std::move(halved));
    }
  }
}

// Adds the operands of one rack as the manual describes it.
Words ReduceByHalves(const ReduceSpec& spec, const std::vector<Words>& patterns) {
  if (patterns.size() <= 3) return ReduceInRankOrder(spec, patterns);
  const auto middle = patterns.begin() + std::ssize(patterns) / 2;
  return ReduceInRankOrder(spec, {ReduceByHalves(spec, {patterns.begin(), middle}),
                                  ReduceByHalves(spec, {middle, patterns.end()})});
}

TEST(CollectiveRunnerBits, AllShapesAddTheHalvesOfEachRack) {
  const ReduceSpec spec{DType::kBFloat16, ReduceOp::kSum};
  for (const int hosts : {7, 13, 18}) {
    for (const int racks : {1, 2}) {
      SCOPED_TRACE(testing::Message() << hosts << " hosts in " << racks << " racks");
      const std::vector<Words> patterns = RandomPatterns(hosts, spec.dtype);
      SimulatedNetworkOptions options = Jitter(1);
      std::vector<std::vector<Words>> by_rack(static_cast<std::size_t>(racks));
      for (int host = 0; host < hosts; ++host) {
        options.racks.push_back(host % 3 % racks);
        by_rack[options.racks.back()].push_back(patterns[host]);
      }
      std::vector<Words> sums;
      for (const std::vector<Words>& rack : by_rack) sums.push_back(ReduceByHalves(spec, rack));
      const Words result = ReduceByHalves(spec, sums);
      Group group(EqualHosts(hosts), options);
      CheckEqualBits(group, spec, patterns, result);
      GroupCall binary = WithOperands(Allreduce(hosts, 150'000), spec, patterns);
      for (Words& expected : binary.expected) RepeatPattern(result, 0, expected);
      group.Check(std::move(binary));
    }
  }
}

TEST(CollectiveRunnerBits, UpToThreeHostsRoundOnceInRankOrder) {
  for (const int hosts : {2, 3}) {
    Group group(EqualHosts(hosts), Jitter(1));
    for (const DType dtype : {DType::kFloat32, DType::kBFloat16, DType::kInt32}) {
      const ReduceSpec spec{dtype, ReduceOp::kAverage, 0.3, 1.7, hosts};
      const std::vector<Words> patterns = RandomPatterns(hosts, dtype);
      CheckEqualBits(group, spec, patterns, ReduceInRankOrder(spec, patterns));
    }
  }
}

TEST(CollectiveRunnerBits, ExactReductionsEqualThoseOfOneHost) {
  for (const HostSizes& hosts : MultiLevelLayouts()) {
    Group group(hosts, Jitter(1));
    for (const ReduceSpec& spec : {
             ReduceSpec{DType::kInt32, ReduceOp::kAverage, 1, 1, group.size()},
             ReduceSpec{DType::kFloat8E5M2, ReduceOp::kSum},
             ReduceSpec{DType::kFloat16, ReduceOp::kProduct},
             ReduceSpec{DType::kFloat32, ReduceOp::kMin, -0.3, -1.7},
         }) {
      SCOPED_TRACE(testing::Message()
                   << ToString(spec.dtype) << " on " << hosts.size() << " hosts");
      const std::vector<Words> patterns = RandomPatterns(group.size(), spec.dtype);
      CheckEqualBits(group, spec, patterns, ReduceInRankOrder(spec, patterns));
    }
  }
}

TEST(CollectiveRunnerBits, ScaleFactorsApplyOnce) {
  for (const HostSizes& hosts : MultiLevelLayouts()) {
    Group group(hosts);
    const std::vector threes(static_cast<std::size_t>(group.size()),
                             Words(kPatternWords, std::bit_cast<std::uint32_t>(3.0f)));
    const ReduceSpec spec{DType::kFloat32, ReduceOp::kAverage, 2, 0.25 * group.size(),
                          group.size()};
    const float expected = 1.5f * static_cast<float>(group.size());
    EXPECT_EQ(std::bit_cast<float>(ReducePatterns(group, spec, threes)[0]), expected);
  }
}

TEST(CollectiveRunnerBits, Float16AverageDoesNotOverflow) {
  constexpr std::uint32_t kTwice32768 = 0x78007800;
  for (const HostSizes& hosts : {HostSizes{3, 1}, EqualHosts(32)}) {
    Group group(hosts);
    const Words pattern(kPatternWords, kTwice32768);
    const ReduceSpec spec{DType::kFloat16, ReduceOp::kAverage, 1, 1, group.size()};
    CheckEqualBits(group, spec, std::vector(static_cast<std::size_t>(group.size()), pattern),
                   pattern);
  }
}

}  // namespace
}  // namespace hora::simulated
