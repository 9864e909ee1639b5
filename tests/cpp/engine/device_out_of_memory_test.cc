// Tests a GPU that is out of memory, and NCCL with a single rank.
#include <gtest/gtest.h>

#include <chrono>
#include <string>
#include <vector>

#include "engine/device_job.h"
#include "hora/base/format.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::DeviceJob;
using testing::FakeNccl;
using testing::RankContext;

class DeviceOutOfMemory : public ::testing::Test {
 protected:
  ~DeviceOutOfMemory() override { EXPECT_EQ(FakeNccl().allocations.load(), 0); }

  using Tensors = std::vector<std::vector<float>>;
  static Tensors Two(float value) { return Tensors(2, std::vector<float>(100, value)); }
};

TEST_F(DeviceOutOfMemory, OneRankAbortsAllRanksWithTheCause) {
  DeviceJob job(2, 2, "nccl");
  job.device().LimitMemory(64, 1);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    Status status;
    const TimePoint deadline = SteadyClock::Instance().Now() + std::chrono::seconds(60);
    Tensors tensors = Two(1);
    // A rank that has already enqueued one operation sees the error with the next.
    for (int i = 0; status.ok() && SteadyClock::Instance().Now() < deadline; ++i) {
      status = gpu.Wait(gpu.GroupedAllreduce(fmt::format("gradients {}", i), tensors));
    }
    EXPECT_EQ(status.code(), StatusCode::kResource) << status.ToString();
    for (const char* part :
         {"rank 1: out of memory", "800 bytes on cuda:1", "HORA_FUSION_THRESHOLD_BYTES"}) {
      EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
    }
  });
}

TEST_F(DeviceOutOfMemory, FusionBufferPadsEachTensorTo16Bytes) {
  DeviceJob job(2, 2, "nccl");
  job.device().LimitMemory(16);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    Tensors tensors{std::vector<float>(1), std::vector<float>(5)};
    ExpectError(gpu.Wait(gpu.GroupedAllreduce("odd", tensors)), StatusCode::kResource,
                {"cannot allocate 48 bytes"});
  });
}

TEST_F(DeviceOutOfMemory, RecoversAfterEmptyingTheAllocatorCache) {
  DeviceJob job(2, 2, "nccl");
  job.device().LimitMemory(64, 1);
  job.Run([&](RankContext& self) {
    self.engine().device().SetAllocator({}, [&](int index) {
      EXPECT_EQ(index, 1);
      job.device().LimitMemory(SIZE_MAX);
    });
    RankContext gpu = self.OnDevice();
    Tensors tensors = Two(1);
    const Status status = gpu.Wait(gpu.GroupedAllreduce("gradients", tensors));
    EXPECT_OK(status);
    EXPECT_EQ(tensors, Two(2));
  });
}

TEST(DeviceSingleRank, CallsNcclOnlyIfConfigured) {
  for (const bool enabled : {false, true}) {
    DeviceJob job(1, 1, "nccl");
    job.config().device.nccl_single_rank = enabled;
    const int before = FakeNccl().operations;
    job.Run([&](RankContext& self) {
      RankContext gpu = self.OnDevice();
      std::vector<float> values(10, 3.0F);
      EXPECT_OK(gpu.Wait(gpu.Allreduce("gpu", values)));
      EXPECT_EQ(values, std::vector<float>(10, 3.0F));
    });
    EXPECT_EQ(FakeNccl().operations - before, enabled ? 1 : 0);
  }
}

}  // namespace
}  // namespace hora
