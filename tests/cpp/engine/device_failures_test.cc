// Tests a process set and its GPU resources when the GPU or NCCL fails or hangs.
#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <latch>

#include "engine/device_job.h"
#include "hora/base/format.h"
#include "support/awaiting.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::seconds;
using testing::DeviceJob;
using testing::FakeNccl;
using testing::RankContext;
using testing::RunUntilFailure;
using testing::UserStream;

class DeviceFailures : public ::testing::Test {
 protected:
  ~DeviceFailures() override {
    FakeNccl().faults.Clear();
    EXPECT_TRUE(Eventually([] { return FakeNccl().communicators == 0; }));
  }
};

// --- Work that is on the device at the time of a failure ---

TEST_F(DeviceFailures, FailedOperationCarriesAnEventForItsEnqueuedWork) {
  FakeNccl().faults.fail_at = 1;
  DeviceJob job(2, 2, "nccl");
  std::atomic<int> busy_ranks =
      0;  // at least one rank; the other may see the abort before it starts
  job.Run([&](RankContext& self) {
    UserStream stream(job.device(), self);
    stream.Hold();
    RankContext gpu = self.OnDevice(stream.Mark(self));
    std::vector<std::vector<float>> group(2, std::vector<float>(1000, 1.0f));
    const auto handle = gpu.GroupedAllreduce("packed", group);
    EXPECT_FALSE(gpu.WaitForHandle(handle).ok());
    const EventPool::Lease& event = handle->outcome().on_device;
    if (event != nullptr && !job.device().IsDone(*event).value()) ++busy_ranks;
    stream.Release();
    gpu.WaitForDevice(*handle);
  });
  EXPECT_GT(busy_ranks, 0) << "operands were still to be packed";
}

TEST_F(DeviceFailures, OperationCancelledByAnAbortCarriesAnEvent) {
  FakeNccl().faults.hang_at = 1;
  DeviceJob job(2, 2, "nccl");
  job.config().stall_abort = seconds(4);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f), more(10, 1.0f);
    EXPECT_OK(gpu.WaitForHandle(gpu.Allreduce("hangs", values)));
    const bool is_late = self.rank() == 1;  // so this is never agreed
    const auto handle = is_late ? nullptr : gpu.Allreduce("late", more);
    EXPECT_FALSE(RunUntilFailure(self).ok());
    if (is_late) return;
    EXPECT_FALSE(gpu.WaitForHandle(handle).ok());
    EXPECT_NE(handle->outcome().on_device, nullptr);
    gpu.WaitForDevice(*handle);
  });
}

// --- NCCL calls that hang ---

TEST_F(DeviceFailures, HangingAbortDoesNotDelayTheError) {
  FakeNccl().faults.rank = 1;
  FakeNccl().faults.fail_async_at = 1;
  FakeNccl().faults.end.abort_hangs = true;
  DeviceJob job(3, 3, "nccl");
  job.config().stall_abort = seconds(4);
  job.set_leaks();
  std::latch all_submitted(3);
  job.Run([&](RankContext& self) {
    UserStream stream(job.device(), self);
    stream.Hold();
    RankContext gpu = self.OnDevice(stream.Mark(self));
    std::vector<float> values(10, 1.0f);
    const auto handle = gpu.Allreduce("gpu", values);
    EXPECT_OK(gpu.WaitForHandle(handle)) << handle->status().ToString();
    all_submitted.arrive_and_wait();
    stream.Release();
    ExpectError(RunUntilFailure(self), StatusCode::kPeerFailed, {"NCCL, rank 1 ", "system error"});
    EXPECT_OK(self.engine().Shutdown()) << "the GPU resources are leaked";
    if (self.rank() == 1) FakeNccl().faults.Clear();
    gpu.WaitForDevice(*handle);
  });
}

// --- Shutdown of a set ---

TEST_F(DeviceFailures, RemovingASetFreesItsGpuResources) {
  DeviceJob job(2, 2, "nccl");
  job.config().device.registers_buffers = true;
  job.Run([&](RankContext& self) {
    const int id = self.AddSet({0, 1});
    RankContext member = self.In(id);  // keeps the set alive, as handles do
    RankContext gpu = member.OnDevice();
    std::vector<std::vector<float>> group(2, std::vector<float>(1000, 1.0f));
    EXPECT_OK(gpu.Wait(gpu.GroupedAllreduce("packed", group)));
    EXPECT_GT(FakeNccl().communicators, 0);
    EXPECT_GT(FakeNccl().allocations, 0);
    self.RemoveSet(id);
    EXPECT_OK(self.Wait(self.Barrier("both")));
    EXPECT_EQ(FakeNccl().communicators, 0);
    EXPECT_EQ(FakeNccl().allocations, 0);
    EXPECT_EQ(job.device().allocated_device(), 0u);
    EXPECT_EQ(gpu.Wait(gpu.GroupedAllreduce("again", group)).code(), StatusCode::kShutDown);
  });
}

TEST_F(DeviceFailures, LeaveTimesOutOnAStuckThreadAndCanBeRetried) {
  DeviceJob job(1, 1, "nccl");
  job.Run([&](RankContext& self) {
    std::latch entered(1), released(1);
    self.engine().device().SetAllocator(
        [&](int, std::size_t, DeviceStream) -> Result<std::shared_ptr<std::byte>> {
          entered.count_down();
          released.wait();
          return Fail(Error(StatusCode::kResource, "no memory"));
        });
    RankContext gpu = self.OnDevice();
    std::vector<float> rows(10, 1.0f);
    const auto handle = gpu.Allgather("stuck", rows);
    entered.wait();
    ExpectError(self.set().Leave(std::chrono::milliseconds(10)), StatusCode::kStalled,
                {"rank 0 cannot shut down", "not freed"});
    EXPECT_FALSE(handle->done()) << "its memory is in use";
    EXPECT_EQ(self.Allreduce("late", rows)->status().code(), StatusCode::kShutDown);
    released.count_down();
    EXPECT_OK(self.set().Leave()) << "the thread has returned";
    EXPECT_EQ(handle->status().code(), StatusCode::kShutDown) << handle->status().ToString();
  });
}

}  // namespace
}  // namespace hora
