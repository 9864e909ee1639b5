#include "hora/engine/resources/device_context.h"

#include <gtest/gtest.h>

#include <atomic>
#include <thread>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "simulated_device/simulated_device.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

DeviceContext::Open OpenerOf(std::shared_ptr<DeviceRuntime> runtime) {
  return [runtime] { return runtime; };
}

std::shared_ptr<SimulatedDevice> Devices(int count) {
  return std::make_shared<SimulatedDevice>(count);
}

TEST(DeviceContext, KeepsTheFirstSelectedGpu) {
  DeviceContext device(3, 0, 0, OpenerOf(Devices(2)));
  EXPECT_FALSE(device.index());
  EXPECT_OK(device.Select(1));
  EXPECT_OK(device.Select(1));
  EXPECT_EQ(device.index(), 1);
  EXPECT_EQ(device.SelectedOrDefault().value(), 1);

  const Status other = device.Select(0);
  EXPECT_EQ(other.code(), StatusCode::kInvalidArgument);
  EXPECT_EQ(other.message(),
            "rank 3 already uses cuda:1 and cannot also use cuda:0. A rank has one GPU; write "
            "\"cuda\" instead of \"cuda:0\" after hvd.set_device(), or pass --gpus-per-rank 1 to "
            "horarun");
  EXPECT_EQ(device.index(), 1);
}

TEST(DeviceContext, DefaultsToLocalRankModuloGpuCount) {
  const auto devices = Devices(2);
  std::vector<int> chosen;
  for (int local_rank = 0; local_rank < 4; ++local_rank) {
    chosen.push_back(
        DeviceContext(local_rank, local_rank, 0, OpenerOf(devices)).SelectedOrDefault().value());
  }
  EXPECT_EQ(chosen, (std::vector{0, 1, 0, 1}));
}

TEST(DeviceContext, InvalidIndexListsTheAvailableGpus) {
  DeviceContext one(2, 0, 0, OpenerOf(Devices(1)));
  EXPECT_EQ(one.Select(1).message(),
            "rank 2: there is no cuda:1; this process has cuda:0 (CUDA_VISIBLE_DEVICES may hide "
            "others)");
  DeviceContext three(2, 0, 0, OpenerOf(Devices(3)));
  EXPECT_EQ(three.Select(-1).message(),
            "rank 2: there is no cuda:-1; this process has cuda:0 to cuda:2 (CUDA_VISIBLE_DEVICES "
            "may hide others)");
  EXPECT_EQ(three.Select(-1).code(), StatusCode::kInvalidArgument);
  EXPECT_FALSE(three.index());
}

TEST(DeviceContext, CachesTheErrorOfOpeningTheRuntime) {
  int asked = 0;
  DeviceContext device(1, 0, 0, [&]() -> Result<std::shared_ptr<DeviceRuntime>> {
    ++asked;
    return Fail(Error(StatusCode::kResource, "no driver; install one"));
  });
  EXPECT_EQ(asked, 0) << "the runtime is opened lazily";
  EXPECT_EQ(device.Select(0).ToString(), device.runtime().error().ToString());
  EXPECT_EQ(device.SelectedOrDefault().error().message(), "rank 1: no driver; install one");
  EXPECT_EQ(device.SelectedOrDefault().error().code(), StatusCode::kResource);
  EXPECT_FALSE(device.Mark({}));
  EXPECT_FALSE(device.AllocateResult(8, {}));
  EXPECT_EQ(asked, 1);

  DeviceContext none(0, 0, 0, OpenerOf(Devices(0)));
  EXPECT_EQ(none.SelectedOrDefault().error().message(),
            "rank 0: there is no GPU for this process (simulated, 0 device(s))");
}

TEST(DeviceContext, RecordsAnEventOnAStream) {
  const auto devices = Devices(2);
  DeviceContext device(0, 0, 0, OpenerOf(devices));
  ASSERT_OK(device.Select(1));
  const OwnedStream stream = OwnedStream::Create(devices, 1, false).value();
  devices->Hold(stream.get());
  const EventPool::Lease mark = device.Mark(stream.get()).value();
  EXPECT_FALSE(devices->IsDone(*mark).value());
  devices->Release(stream.get());
  EXPECT_OK(devices->Await(*mark, SteadyClock::Instance().Now() + std::chrono::seconds(60)));
}

TEST(DeviceContext, AllocatesOutputsWithTheInstalledAllocator) {
  const auto devices = Devices(2);
  DeviceContext device(0, 1, 0, OpenerOf(devices));
  {
    const auto own = device.AllocateResult(100, {}).value();
    EXPECT_NE(own, nullptr);
    EXPECT_EQ(devices->allocated_device(), 1u);
  }
  EXPECT_EQ(devices->allocated_device(), 0u);

  std::byte memory{};
  device.SetAllocator(
      [&](int index, std::size_t bytes, DeviceStream) -> Result<std::shared_ptr<std::byte>> {
        EXPECT_EQ(index, 1);
        if (bytes > 100) return Fail(Error(StatusCode::kResource, "out of memory"));
        return std::shared_ptr<std::byte>(std::shared_ptr<void>(), &memory);
      });
  EXPECT_EQ(device.AllocateResult(100, {}).value().get(), &memory);
  EXPECT_EQ(device.AllocateResult(101, {}).error().message(), "out of memory");
}

TEST(DeviceContext, EmptiesTheAllocatorCacheOfTheSelectedGpu) {
  DeviceContext device(0, 1, 0, OpenerOf(Devices(2)));
  device.EmptyAllocatorCache();  // no callback is set yet
  int asked = -1;
  device.SetAllocator({}, [&](int index) { asked = index; });
  device.EmptyAllocatorCache();
  EXPECT_EQ(asked, -1) << "no device has been used yet";
  ASSERT_OK(device.Select(1));
  device.EmptyAllocatorCache();
  EXPECT_EQ(asked, 1);
}

TEST(DeviceContext, ConcurrentSelectionsHaveOneWinner) {
  DeviceContext device(0, 0, 1 << 20, OpenerOf(Devices(2)));
  std::atomic<int> rejected{0};
  {
    std::vector<std::jthread> threads;
    for (int i = 0; i < 8; ++i) {
      threads.emplace_back([&, i] { rejected += device.Select(i % 2).ok() ? 0 : 1; });
    }
  }
  EXPECT_EQ(rejected, 4);
  EXPECT_NE(device.pinned(), nullptr);
}

}  // namespace
}  // namespace hora
