// Tests collectives that run while another thread captures a CUDA graph.
#include <gtest/gtest.h>

#include <thread>

#include "engine/device_job.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::DeviceJob;
using testing::FloatsOf;
using testing::RankContext;
using testing::UserStream;

// Installs an allocator that, like PyTorch's, calls the driver without handling captures.
void InstallCaptureUnawareAllocator(SimulatedDevice& device, RankContext& self) {
  self.engine().device().SetAllocator(
      [&device](int index, std::size_t bytes, DeviceStream) -> Result<std::shared_ptr<std::byte>> {
        Result<std::byte*> memory = device.AllocateUnguarded(index, bytes);
        if (!memory) return Fail(std::move(memory.error()));
        return std::shared_ptr<std::byte>(*memory,
                                          [&device](std::byte* each) { device.FreeDevice(each); });
      });
}

class Capture : public ::testing::TestWithParam<const char*> {};
INSTANTIATE_TEST_SUITE_P(Backends, Capture, ::testing::Values("nccl", "staged"),
                         [](const auto& test) { return std::string(test.param); });

TEST_P(Capture, CollectivesDoNotInvalidateAnotherThreadsCapture) {
  DeviceJob job(2, 2, GetParam());
  job.Run([&](RankContext& self) {
    InstallCaptureUnawareAllocator(job.device(), self);
    UserStream captured(job.device(), self);
    job.device().BeginCapture(captured.get(), CaptureMode::kGlobal);
    // Use a thread other than the capturing one. It creates streams, memory and the NCCL
    // communicator, queries events and allocates outputs.
    std::jthread([&] {
      RankContext gpu = self.OnDevice();
      std::vector<float> values(100, 1.0f), rows(10, static_cast<float>(self.rank()));
      std::vector<std::vector<float>> group(3, std::vector<float>(10, 1.0f));
      EXPECT_OK(gpu.Wait(gpu.Allreduce("sum", values)));
      EXPECT_EQ(values[99], 2.0f);
      EXPECT_OK(gpu.Wait(gpu.GroupedAllreduce("group", group)));
      const auto gathered = gpu.Allgather("rows", rows);
      const Status status = gpu.Wait(gathered);
      ASSERT_OK(status);
      EXPECT_EQ(FloatsOf(*gathered->gathered().front())[10], 1.0f);
    }).join();
    const Result<SimulatedGraph> graph = job.device().EndCapture(captured.get());
    EXPECT_TRUE(graph) << graph.error().ToString();
  });
}

}  // namespace
}  // namespace hora
