// Tests the order of NCCL launches between process sets, and beside external launches.
#include <gtest/gtest.h>

#include <chrono>
#include <latch>
#include <thread>

#include "engine/device_job.h"
#include "hora/base/format.h"
#include "hora/collectives/nccl/nccl_variables.h"
#include "hora/cuda/launch_lock.h"
#include "support/awaiting.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::DeviceJob;
using testing::RankContext;
using testing::UserStream;

// Long enough for an operation that wrongly does not wait to finish.
constexpr Duration kObservationTime = std::chrono::milliseconds(50);

std::shared_ptr<LaunchLock> LaunchLockOf(DeviceJob& job, int device) {
  return LaunchLock::Of(GpuIdentity(job.device().GetProperties(device)->uuid));
}

// Each GPU runs its operations in launch order, so a cycle in that order would time out.
TEST(LaunchOrder, OverlappingSetsCanSubmitInAnyOrder) {
  DeviceJob job(3, 3, "nccl");
  job.Run([&](RankContext& self) {
    const int ids[] = {self.AddSet({0, 1}), self.AddSet({1, 2}), self.AddSet({0, 2})};
    std::vector<RankContext> sets = {self.In(ids[self.rank()]).OnDevice(),
                                     self.In(ids[(self.rank() + 2) % 3]).OnDevice(),
                                     self.OnDevice()};
    for (int step = 0; step < 30; ++step) {
      std::vector<std::vector<float>> values(3, std::vector<float>(10, 1.0f));
      std::vector<std::shared_ptr<Handle>> handles;
      for (std::size_t i = 0; i < 3; ++i) handles.push_back(sets[i].Allreduce("sum", values[i]));
      for (std::size_t i = 0; i < 3; ++i) {
        EXPECT_OK(sets[i].Wait(handles[i])) << handles[i]->status().ToString();
        EXPECT_EQ(values[i][9], static_cast<float>(sets[i].size()));
      }
    }
  });
}

TEST(LaunchOrder, OperationRunsAfterThePreviousOneOfAnotherSet) {
  DeviceJob job(3, 3, "nccl");
  job.Run([&](RankContext& self) {
    const int pair = self.AddSet({0, 1});
    std::vector<float> first(10, 1.0f), second(10, 1.0f);
    UserStream stream(job.device(), self);
    stream.Hold();
    RankContext held = self.OnDevice(stream.Mark(self));
    const auto earlier = held.Allreduce("earlier", first);
    EXPECT_OK(held.WaitForHandle(earlier));
    if (self.rank() < 2) {
      RankContext gpu = self.In(pair).OnDevice();
      const auto later = gpu.Allreduce("later", second);
      ASSERT_OK(gpu.WaitForHandle(later));
      EXPECT_EQ(job.device().Await(*later->outcome().on_device, In(kObservationTime)).code(),
                StatusCode::kTimeout);
      stream.Release();
      EXPECT_OK(gpu.Wait(later));
    }
    stream.Release();
    EXPECT_OK(held.Wait(earlier));
  });
}

TEST(LaunchOrder, NoRankLaunchesUntilExternalOperationsHaveCompleted) {
  DeviceJob job(2, 2, "nccl");
  const std::shared_ptr<LaunchLock> lock = LaunchLockOf(job, 1);
  std::latch observed(2);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    EXPECT_OK(gpu.Wait(gpu.Allreduce("sum", values)));
    UserStream external(job.device(), self);
    external.Hold();
    if (self.rank() == 1) {
      EXPECT_TRUE(lock->BeginExternal(In(kLongTimeout)));
      lock->EndExternal(job.device(), external.Mark(self));
    }
    const auto handle = gpu.Allreduce("sum", values);
    std::this_thread::sleep_for(kObservationTime);
    EXPECT_FALSE(handle->done());
    observed.arrive_and_wait();
    external.Release();
    EXPECT_OK(gpu.Wait(handle));
    EXPECT_EQ(values[9], 4.0f);
  });
}

TEST(LaunchOrder, ExternalOperationThatNeverCompletesIsAnError) {
  DeviceJob job(2, 2, "nccl");
  job.config().stall_abort = std::chrono::seconds(3);
  const std::shared_ptr<LaunchLock> lock = LaunchLockOf(job, 1);
  ASSERT_TRUE(lock->BeginExternal(In(kLongTimeout)));
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    ExpectError(gpu.Wait(gpu.Allreduce("sum", values)), StatusCode::kStalled,
                {"on rank 1, an operation of PyTorch's NCCL backend", "both before or both after",
                 "HORA_GPU_BACKEND=staged"});
  });
}

// Rank 1's lock shows that its operation has a reservation, and that the launch returns it.
TEST(LaunchOrder, OnlySetReservesTheLockFromSubmissionToLaunch) {
  for (const bool has_other_set : {false, true}) {
    DeviceJob job(2, 2, "nccl");
    const std::shared_ptr<LaunchLock> lock = LaunchLockOf(job, 1);
    std::latch checked(2);
    job.Run([&](RankContext& self) {
      if (has_other_set) self.AddSet({0, 1});
      RankContext gpu = self.OnDevice();
      std::vector<float> values(10, 1.0f);
      EXPECT_OK(gpu.Wait(gpu.Allreduce("sum", values)));
      if (self.rank() == 0) checked.arrive_and_wait();
      const auto handle = gpu.Allreduce("sum", values);
      if (self.rank() == 1) {
        EXPECT_EQ(lock->BeginExternal(In(has_other_set ? kLongTimeout : Duration{})),
                  has_other_set);
        if (has_other_set) lock->EndExternal(job.device(), nullptr);
        checked.count_down();
      }
      EXPECT_OK(gpu.Wait(handle));
      EXPECT_EQ(values[9], 4.0f);
    });
    EXPECT_TRUE(lock->BeginExternal(Now()));
  }
}

TEST(LaunchLock, ReservationExcludesOthersAndEndsWithTheFirstExternalUser) {
  using enum LaunchLock::State;
  const auto lock = std::make_shared<LaunchLock>();
  std::shared_ptr<void> reservation = lock->Reserve(5);
  ASSERT_NE(reservation, nullptr);
  EXPECT_EQ(lock->Reserve(6), nullptr);
  EXPECT_EQ(lock->Acquire(6, Now()), kHeld);
  EXPECT_FALSE(lock->BeginExternal(Now()));
  EXPECT_EQ(lock->Reserve(5), nullptr);
  ASSERT_EQ(lock->Acquire(5, Now()), kAvailable);
  lock->Release(nullptr);
  reservation.reset();
  EXPECT_EQ(lock->Acquire(6, Now()), kAvailable);
}

TEST(LaunchLock, HolderExcludesOtherSetsAndExternalLaunches) {
  using enum LaunchLock::State;
  LaunchLock lock;
  ASSERT_EQ(lock.Acquire(5, Now()), kAvailable);
  EXPECT_EQ(lock.Acquire(4, TimePoint::max()), kHeld) << "a lower priority does not wait";
  EXPECT_EQ(lock.Acquire(6, Now()), kHeld);
  EXPECT_FALSE(lock.BeginExternal(Now()));
  lock.Release(nullptr);
  EXPECT_TRUE(lock.BeginExternal(Now()));
  EXPECT_EQ(lock.Acquire(5, Now()), kExternalPending);
}

}  // namespace
}  // namespace hora
