// Tests staged GPU batches that are in flight together, on whole engines between hosts.
#include <gtest/gtest.h>

#include <numeric>
#include <random>
#include <vector>

#include "engine/device_job.h"
#include "hora/base/format.h"
#include "support/reset_connection.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using FloatTensors = std::vector<std::vector<float>>;

// Sizes from one element to several chunks.
FloatTensors RandomBuckets(int rank) {
  std::mt19937 random(static_cast<unsigned>(rank));
  FloatTensors tensors(12);
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    tensors[i].resize(i == 3 ? 1'100'000 : i == 8 ? 1 : 20'000 * (i + 1));
    for (float& value : tensors[i]) value = std::uniform_real_distribution<float>(-1, 1)(random);
  }
  return tensors;
}

// Reduces the buckets twice, so that residuals count. Each has its own priority, and thus batch.
// Calls `before_wait` for each bucket, or waits after each submission if it is empty.
FloatTensors ReduceBuckets(testing::RankContext& self, const std::function<void()>& before_wait) {
  testing::RankContext gpu = self.OnDevice();
  FloatTensors tensors = RandomBuckets(self.rank());
  for (int round = 0; round < 2; ++round) {
    std::vector<std::shared_ptr<Handle>> handles;
    for (int i = 0; std::vector<float> & tensor : tensors) {
      Request request{.name = fmt::format("{} {}", before_wait != nullptr, ++i),
                      .params = {.priority = -i, .shape = {std::ssize(tensor)}}};
      if (i % 3 == 0) request.params.compression = {.codec = Codec::kInt8, .feedback = true};
      const auto bytes = std::as_writable_bytes(std::span(tensor));
      handles.push_back(gpu.Submit(std::move(request), bytes, bytes));
      if (before_wait) continue;
      EXPECT_OK(gpu.Wait(handles.back()));
    }
    for (const auto& handle : handles) {
      if (before_wait) before_wait();
      EXPECT_OK(gpu.Wait(handle));
    }
  }
  return tensors;
}

class StagedOverlap : public ::testing::TestWithParam<std::vector<int>> {
 protected:
  StagedOverlap() {
    job_.options().hosts = GetParam();
    job_.config().network.data_plane = "tls";
  }

  const int size_ = std::reduce(GetParam().begin(), GetParam().end());
  testing::DeviceJob job_{size_, size_, "auto"};
};

TEST_P(StagedOverlap, GivesTheBitsOfOneBatchAtATimeDespiteResets) {
  job_.Run([](testing::RankContext& self) {
    const FloatTensors expected = ReduceBuckets(self, nullptr);
    Random random(2027);
    const auto reset = [&] {
      if (self.rank() == 0 && random() % 4 == 0) ResetAConnection(random);
    };
    EXPECT_TRUE(ReduceBuckets(self, reset) == expected);
  });
}

// With a second set, the ranks reserve no launch locks and vote for them instead.
TEST_P(StagedOverlap, SharesTheLaunchLockWithAnotherSet) {
  job_.Run([](testing::RankContext& self) {
    const int pair_set = self.AddSet({0, 1});
    testing::RankContext gpu = self.OnDevice();
    FloatTensors tensors(6, std::vector<float>(100'000, 1)), pairs(6, std::vector<float>(100, 1));
    std::vector<std::shared_ptr<Handle>> handles, pair_handles;
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      const auto bytes = std::as_writable_bytes(std::span(tensors[i]));
      const OpParams params{.reduce_op = ReduceOp::kSum,
                            .priority = -static_cast<int>(i),
                            .shape = {std::ssize(tensors[i])}};
      handles.push_back(gpu.Submit({.name = std::to_string(i), .params = params}, bytes, bytes));
      if (self.rank() > 1) continue;
      pair_handles.push_back(gpu.In(pair_set).Allreduce(std::to_string(i), pairs[i]));
    }
    for (const auto& handle : pair_handles) EXPECT_OK(gpu.In(pair_set).Wait(handle));
    for (const auto& handle : handles) EXPECT_OK(gpu.Wait(handle));
    const std::vector<float> sums(100'000, static_cast<float>(self.size()));
    for (const std::vector<float>& tensor : tensors) EXPECT_TRUE(tensor == sums);
  });
}

INSTANTIATE_TEST_SUITE_P(Hosts, StagedOverlap,
                         ::testing::Values(std::vector{1, 1, 1}, std::vector{2, 2},
                                           std::vector{3, 1}));

}  // namespace
}  // namespace hora
