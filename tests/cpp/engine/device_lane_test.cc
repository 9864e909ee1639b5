// Tests stream ordering and error handling of GPU operations.
#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <latch>
#include <thread>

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

std::span<std::byte> BytesOf(std::vector<float>& values) {
  return std::as_writable_bytes(std::span(values));
}

void Fill(SimulatedDevice& device, std::vector<float>& values, const float& value,
          DeviceStream stream) {
  ASSERT_OK(device.Fill(BytesOf(values).data(), std::as_bytes(std::span(&value, 1)), values.size(),
                        stream));
}

class DeviceLaneTest : public ::testing::Test {
 protected:
  // Resets the fake NCCL for the next test.
  ~DeviceLaneTest() override {
    FakeNccl().faults.Clear();
    EXPECT_TRUE(Eventually([] { return FakeNccl().communicators == 0; }));
    FakeNccl().delay_us = 0;
    FakeNccl().polls = 0;
  }
};

// CTest label: tsan-ci
TEST(BulkLane, TakesEveryGpuOperation) {
  OpParams params{.priority = 5, .device = {DeviceType::kCuda, 0}};
  EXPECT_TRUE(WillBeBulk(params, 4, {})) << "even a small one of high priority";
  EXPECT_TRUE(IsBulk({.params = params}, 2, {}));
  params.kind = OpKind::kBarrier;
  EXPECT_FALSE(WillBeBulk(params, 0, {}));
}

TEST_F(DeviceLaneTest, HandlesAreDoneBeforeTheDeviceIs) {
  DeviceJob job(2, 2, "nccl");
  job.Run([&](RankContext& self) {
    UserStream stream(job.device(), self);
    stream.Hold();
    std::vector<float> values(1000, 99.0f);
    Fill(job.device(), values, 3.0f, stream.get());
    RankContext gpu = self.OnDevice(stream.Mark(self));
    const auto handle = gpu.Allreduce("gpu", values);
    ASSERT_OK(gpu.WaitForHandle(handle));
    ASSERT_NE(handle->outcome().on_device, nullptr);
    EXPECT_FALSE(job.device().IsDone(*handle->outcome().on_device).value());
    std::vector<float> cpu(10, 1.0f);
    EXPECT_OK(self.Wait(self.Allreduce("cpu", cpu))) << "nothing waits for the device";
    EXPECT_FALSE(job.device().IsDone(*handle->outcome().on_device).value());
    EXPECT_EQ(values[0], 99.0f) << "was touched before it was ready";
    stream.Release();
    gpu.WaitForDevice(*handle);
    EXPECT_EQ(values, std::vector<float>(1000, 6.0f));
  });
}

TEST_F(DeviceLaneTest, StagesNothingBeforeItIsReady) {
  DeviceJob job(2, 1, "auto");
  job.Run([&](RankContext& self) {
    UserStream stream(job.device(), self);
    stream.Hold();
    std::vector<float> values(300'000, 99.0f);
    Fill(job.device(), values, 3.0f, stream.get());
    RankContext gpu = self.OnDevice(stream.Mark(self));
    const auto handle = gpu.Allreduce("gpu", values);
    std::vector<float> cpu(10, 1.0f);
    EXPECT_OK(self.Wait(self.Allreduce("cpu", cpu))) << "the staged operation yields";
    EXPECT_FALSE(handle->done());
    stream.Release();
    EXPECT_OK(gpu.Wait(handle)) << handle->status().ToString();
    EXPECT_EQ(values, std::vector<float>(300'000, 6.0f));
  });
}

TEST_F(DeviceLaneTest, MissingGpuIsReportedOnAllRanksAndCpuOperationsContinue) {
  DeviceJob job(3, 1, "auto");
  job.options().without_device.Add(1);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    for (int round = 0; round < 2; ++round) {
      std::vector<float> values(10, 1.0f);
      ExpectError(gpu.Wait(gpu.Allreduce("gpu", values)), StatusCode::kResource,
                  {"rank 1 cannot use GPU tensors: rank 1: this test has no GPU", "to the CPU"});
      std::vector<std::vector<float>> group(3, std::vector<float>(10, 1.0f));
      EXPECT_FALSE(gpu.Wait(gpu.GroupedAllreduce("group", group)).ok());
      EXPECT_OK(self.Wait(self.Allreduce("cpu", values)));
      EXPECT_EQ(values[9], 3.0f);
    }
  });
}

TEST_F(DeviceLaneTest, JoinedRankWithoutAGpuIsReported) {
  DeviceJob job(2, 1, "auto");
  job.options().without_device.Add(1);
  job.Run([&](RankContext& self) {
    if (self.rank() == 0) {
      RankContext gpu = self.OnDevice();
      std::vector<float> values(10, 1.0f);
      ExpectError(gpu.Wait(gpu.Allreduce("gpu", values)), StatusCode::kResource, {"rank 1 cannot"});
    }
    EXPECT_OK(self.Wait(self.Join()));
  });
}

TEST_F(DeviceLaneTest, SubmissionOnASecondGpuIsRejected) {
  DeviceJob job(1, 2, "auto");
  job.Run([&](RankContext& self) {
    std::vector<float> values(10, 1.0f);
    RankContext gpu = self.OnDevice();
    EXPECT_OK(gpu.Wait(gpu.Allreduce("gpu", values)));
    Request request{.name = "other",
                    .params = {.kind = OpKind::kAllreduce,
                               .device = {DeviceType::kCuda, 1},
                               .shape = Shape{10}},
                    .first_dims = {}};
    TensorEntry entry;
    entry.input =
        entry.output = {BytesOf(values).data(), DType::kFloat32, request.params.device, Shape{10}};
    entry.request = request;
    entry.handle = std::make_shared<Handle>("other");
    ExpectError(self.set().Submit(std::move(entry), false), StatusCode::kInvalidArgument,
                {"'other'", "already uses cuda:0 and cannot also use cuda:1"});
  });
}

TEST_F(DeviceLaneTest, RequiredNcclOnASharedGpuFailsOnAllRanks) {
  DeviceJob job(2, 1, "auto");
  job.config().device.backend = "nccl";  // on one device
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    ExpectError(gpu.Wait(gpu.Allreduce("gpu", values)), StatusCode::kResource,
                {"HORA_GPU_BACKEND=nccl", "ranks 0-1 share a GPU"});
  });
}

TEST_F(DeviceLaneTest, FailedNcclStartIsTheErrorOfAllRanksWithoutATimeout) {
  FakeNccl().faults.rank = 1;
  FakeNccl().faults.creation = nccl::Result::kSystemError;
  DeviceJob job(2, 2, "prefer-nccl");
  job.config().stall_abort = kNever;
  job.set_leaks();  // rank 0 abandons its blocked creation
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    ExpectError(gpu.Wait(gpu.Allreduce("gpu", values)), StatusCode::kResource,
                {"NCCL, rank 1 (cuda:1)", "cannot create a communicator", "system error"});
  });
}

// No thread waits for the operation, yet every rank gets the error.
TEST_F(DeviceLaneTest, AsynchronousNcclErrorAbortsTheSetOnAllRanks) {
  FakeNccl().faults.rank = 1;
  FakeNccl().faults.fail_async_at = 1;
  DeviceJob job(3, 3, "nccl");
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
    gpu.WaitForDevice(*handle);  // the lane's stream is unblocked
    ExpectError(RunUntilFailure(self), StatusCode::kPeerFailed,
                {"NCCL, rank 1 (cuda:1) of 'process set 0', ranks 0-2", "system error"});
  });
}

TEST_F(DeviceLaneTest, HangingOperationTimesOut) {
  FakeNccl().faults.hang_at = 1;
  DeviceJob job(2, 2, "nccl");
  job.config().stall_abort = seconds(6);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    const auto handle = gpu.Allreduce("gpu", values);
    EXPECT_OK(gpu.WaitForHandle(handle)) << handle->status().ToString();
    gpu.WaitForDevice(*handle);
    ExpectError(RunUntilFailure(self), StatusCode::kStalled,
                {"timed out on an operation of process set 0 after 6 s"});
  });
}

TEST_F(DeviceLaneTest, SynchronousNcclErrorFailsTheOperation) {
  FakeNccl().faults.fail_at = 1;
  FakeNccl().faults.failure = nccl::Result::kInternalError;
  DeviceJob job(2, 2, "nccl");
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    ExpectError(gpu.Wait(gpu.Allreduce("gpu", values)), StatusCode::kInternal,
                {"NCCL, rank", "internal error"});
  });
}

TEST_F(DeviceLaneTest, AbortUnblocksRanksThatWaitOnTheDevice) {
  DeviceJob job(3, 3, "nccl");
  std::latch on_all_devices(3), others_know(2);
  job.Run([&](RankContext& self) {
    UserStream stream(job.device(), self);
    const bool dies = self.rank() == 1;
    if (dies) stream.Hold();
    std::vector<float> values(10, 1.0f);
    RankContext gpu = self.OnDevice(stream.Mark(self));
    const auto handle = gpu.Allreduce("gpu", values);
    EXPECT_OK(gpu.WaitForHandle(handle)) << handle->status().ToString();
    on_all_devices.arrive_and_wait();
    if (dies) {
      self.engine().Abort(Error(StatusCode::kPeerFailed, "rank 1 was killed"));
      others_know.wait();
      stream.Release();
      gpu.WaitForDevice(*handle);
      return;
    }
    gpu.WaitForDevice(*handle);
    ExpectError(RunUntilFailure(self), StatusCode::kPeerFailed, {"rank 1 was killed"});
    others_know.count_down();
  });
}

TEST_F(DeviceLaneTest, ShutdownWaitsForTheDeviceWithoutAborting) {
  FakeNccl().delay_us = 200'000;
  DeviceJob job(2, 2, "nccl");
  std::vector<std::vector<float>> values(2, std::vector<float>(1000, 1.0f));
  std::vector<std::shared_ptr<Handle>> handles(2);
  const int aborts = FakeNccl().aborts;
  job.Run([&](RankContext& self) {
    const auto index = static_cast<std::size_t>(self.rank());
    RankContext gpu = self.OnDevice();
    handles[index] = gpu.Allreduce("gpu", values[index]);
    EXPECT_OK(gpu.WaitForHandle(handles[index]));
  });
  EXPECT_EQ(FakeNccl().aborts, aborts);
  for (const auto& each : values) EXPECT_EQ(each, std::vector<float>(1000, 2.0f));
}

TEST_F(DeviceLaneTest, RanksFinalizeNcclOnceAnyPeerHasShutDown) {
  FakeNccl().delay_us = 50'000;
  const int aborts = FakeNccl().aborts;
  for (const int first : {0, 2}) {
    DeviceJob job(3, 3, "nccl");
    job.Run([&](RankContext& self) {
      RankContext gpu = self.OnDevice();
      std::vector<float> values(10, 1.0f);
      const auto handle = gpu.Allreduce("gpu", values);
      EXPECT_OK(gpu.WaitForHandle(handle));
      if (self.rank() == first) {
        EXPECT_OK(self.engine().Shutdown());
      }
      EXPECT_TRUE(Eventually([] { return FakeNccl().communicators == 0; }));
      EXPECT_EQ(values, std::vector<float>(10, 3.0f));
      EXPECT_EQ(gpu.WaitForHandle(gpu.Allreduce("late", values)).code(), StatusCode::kShutDown);
    });
  }
  EXPECT_EQ(FakeNccl().aborts, aborts);
}

TEST_F(DeviceLaneTest, LeaveWaitsForTheDeviceBeyondItsTimeout) {
  FakeNccl().delay_us = 200'000;
  DeviceJob job(2, 2, "nccl");
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    EXPECT_OK(gpu.WaitForHandle(gpu.Allreduce("gpu", values)));
    EXPECT_OK(self.set().Leave(std::chrono::milliseconds(1)));
    EXPECT_OK(self.set().status());
    EXPECT_EQ(values, std::vector<float>(10, 2.0f));
  });
}

TEST_F(DeviceLaneTest, AbortLosesOnlyTheResultsOfUnfinishedOperations) {
  for (const bool is_finished : {false, true}) {
    FakeNccl().faults.hang_at = is_finished ? 0 : 1;
    DeviceJob job(2, 2, "nccl");
    std::latch all_returned(2);
    std::atomic<int> reports = 0;
    job.Run([&](RankContext& self) {
      const auto report = [&reports](const Status& error) {
        ExpectError(error, StatusCode::kPeerFailed, {"was killed", "invalid"});
        ++reports;
      };
      self.engine().device().SetLostResultsHandler(
          {.is_active = [] { return true; }, .report = report});
      RankContext gpu = self.OnDevice();
      std::vector<float> values(10, 1.0f);
      const auto handle = gpu.Allreduce("gpu", values);
      EXPECT_OK(gpu.WaitForHandle(handle));
      EXPECT_EQ(self.set().WaitForDevice(is_finished ? TimePoint::max() : Now()), is_finished);
      all_returned.arrive_and_wait();
      self.engine().Abort(Error(StatusCode::kPeerFailed, "a rank was killed"));
      gpu.WaitForDevice(*handle);
      EXPECT_TRUE(self.set().WaitForDevice(TimePoint::max()));
    });
    EXPECT_EQ(reports, is_finished ? 0 : 2);
  }
}

TEST_F(DeviceLaneTest, WithoutAHandlerAnOperationSucceedsOnlyOnceTheDeviceHasFinished) {
  FakeNccl().delay_us = 50'000;
  FakeNccl().faults.hang_at = 2;
  DeviceJob job(2, 2, "nccl");
  job.config().stall_abort = seconds(2);
  job.Run([&](RankContext& self) {
    self.engine().device().SetLostResultsHandler(
        {.report = [](const Status& error) { ADD_FAILURE() << error.ToString(); }});
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    EXPECT_OK(gpu.WaitForHandle(gpu.Allreduce("finishes", values)));
    EXPECT_EQ(values, std::vector<float>(10, 2.0f));
    const auto handle = gpu.Allreduce("hangs", values);
    ExpectError(gpu.WaitForHandle(handle), StatusCode::kStalled, {"timed out on an operation"});
    gpu.WaitForDevice(*handle);
    EXPECT_TRUE(self.set().device_stall().has_value());
  });
}

TEST_F(DeviceLaneTest, WithoutAHandlerLaunchesDoNotWaitForEarlierOperations) {
  DeviceJob job(2, 2, "nccl");
  std::latch all_checked(2);
  const int before = FakeNccl().operations;
  job.Run([&](RankContext& self) {
    self.engine().device().SetLostResultsHandler({});
    UserStream stream(job.device(), self);
    stream.Hold();
    RankContext gpu = self.OnDevice(stream.Mark(self));
    std::vector<std::vector<float>> values(3, std::vector<float>(10, 1.0f));
    std::vector<std::shared_ptr<Handle>> handles;
    for (int i = 0; i < 3; ++i) {
      handles.push_back(gpu.Allreduce(fmt::format("bucket {}", i), values[handles.size()]));
      EXPECT_TRUE(Eventually([&] { return FakeNccl().operations - before >= 2 * (i + 1); }));
    }
    for (const auto& handle : handles) EXPECT_FALSE(handle->done());
    all_checked.arrive_and_wait();
    stream.Release();
    EXPECT_TRUE(Eventually([&] { return handles.back()->done(); })) << "without a waiter";
    for (const auto& each : values) EXPECT_EQ(each, std::vector<float>(10, 2.0f));
  });
}

TEST_F(DeviceLaneTest, ShutdownReturnsIfTheDeviceHangs) {
  FakeNccl().faults.hang_at = 1;
  DeviceJob job(2, 2, "nccl");
  job.config().stall_abort = seconds(4);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    EXPECT_OK(gpu.WaitForHandle(gpu.Allreduce("gpu", values)));
    EXPECT_OK(self.engine().Shutdown());
  });
}

TEST_F(DeviceLaneTest, DeviceFailureFailsTheOperation) {
  DeviceJob job(2, 1, "staged");
  std::latch both_have_used_it(2);
  job.Run([&](RankContext& self) {
    RankContext gpu = self.OnDevice();
    std::vector<float> values(10, 1.0f);
    EXPECT_OK(gpu.Wait(gpu.Allreduce("gpu", values)));
    both_have_used_it.arrive_and_wait();
    job.device().LoseAfter(1);
    const Status status = gpu.Wait(gpu.Allreduce("gpu", values));
    EXPECT_FALSE(status.ok());
    EXPECT_NE(status.message().find("lost"), std::string::npos) << status.message();
  });
}

}  // namespace
}  // namespace hora
