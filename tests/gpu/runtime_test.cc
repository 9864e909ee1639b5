#include <cstring>
#include <string>
#include <thread>

#include "gpu/gpu_fixture.h"
#include "hora/cuda/device_guard.h"

namespace hora {
namespace {

// Runs without a GPU too, which is its main purpose.
TEST(CudaPlugin, OpensOrReportsWhatIsMissing) {
  const auto runtime = OpenCuda(HORA_PLUGINS);
  if (runtime) {
    EXPECT_GE((*runtime)->device_count(), 1);
    return;
  }
  EXPECT_EQ(runtime.error().code(), StatusCode::kResource);
  const std::string& message = runtime.error().message();
  EXPECT_TRUE(message.find("no NVIDIA driver") != std::string::npos ||
              message.find("count the devices") != std::string::npos)
      << message;
  EXPECT_NE(message.find("CUDA 1"), std::string::npos) << message;  // the version it was built with
}

TEST(CudaPlugin, HasEveryFunction) {
  const hora_cuda* const functions = CudaFunctions();
  ASSERT_NE(functions, nullptr);
  EXPECT_EQ(functions->abi, HORA_CUDA_ABI);
  const auto* const bytes = reinterpret_cast<const std::byte*>(functions);
  for (std::size_t at = sizeof(void*); at < sizeof(hora_cuda); at += sizeof(void*)) {
    void* function = nullptr;
    std::memcpy(&function, bytes + at, sizeof(function));
    EXPECT_NE(function, nullptr) << "function " << at / sizeof(void*);
  }
}

using GpuRuntimeTest = GpuTest;

TEST_F(GpuRuntimeTest, ReportsDeviceProperties) {
  for (int device = 0; device < gpu_->device_count(); ++device) {
    const auto properties = gpu_->GetProperties(device);
    ASSERT_TRUE(properties) << properties.error().message();
    EXPECT_FALSE(properties->name.empty());
    EXPECT_EQ(properties->uuid.size(), std::strlen("GPU-12345678-1234-1234-1234-123456789012"));
    EXPECT_GE(properties->compute_major, 8);
    EXPECT_GT(properties->memory_bytes, 1u << 30);
  }
  const auto none = gpu_->GetProperties(gpu_->device_count());
  ASSERT_FALSE(none);
  EXPECT_EQ(none.error().code(), StatusCode::kResource);
}

TEST_F(GpuRuntimeTest, AStreamWaitsForAnEventOfAnother) {
  auto other = OwnedStream::Create(gpu_, 0, true);
  ASSERT_TRUE(other);
  constexpr std::size_t kBytes = 256u << 20;
  std::byte* const slow = Upload(std::vector<std::byte>(kBytes));
  std::byte* const last = slow + kBytes - 1;
  const auto filled = events_->Take(), copied = events_->Take();
  ASSERT_TRUE(filled && copied);
  const std::byte value{7};
  std::vector<std::byte> seen(1);
  for (int i = 0; i < 20; ++i) Expect(gpu_->Fill(slow, {&value, 1}, kBytes, stream()));
  Expect(gpu_->Record(**filled, stream()));
  Expect(gpu_->Wait(other->get(), **filled));
  Expect(gpu_->Copy(seen.data(), last, 1, other->get()));
  Expect(gpu_->Record(**copied, other->get()));
  Expect(gpu_->Await(**copied, Soon()));
  EXPECT_EQ(seen[0], value);
  EXPECT_TRUE(*gpu_->IsDone(**filled));
}

TEST_F(GpuRuntimeTest, AwaitHonorsItsDeadline) {
  constexpr std::size_t kBytes = 1u << 30;
  std::byte* const memory = Upload(std::vector<std::byte>(kBytes));
  const auto event = events_->Take();
  ASSERT_TRUE(event);
  const std::byte value{1};
  for (int i = 0; i < 50; ++i) Expect(gpu_->Fill(memory, {&value, 1}, kBytes, stream()));
  Expect(gpu_->Record(**event, stream()));
  EXPECT_EQ(gpu_->Await(**event, SteadyClock::Instance().Now()).code(), StatusCode::kTimeout);
  Expect(gpu_->Await(**event, Soon()));
}

TEST_F(GpuRuntimeTest, AThreadNeedsNoCurrentDevice) {
  const int device = gpu_->device_count() - 1;
  std::thread thread([&] {
    auto stream = OwnedStream::Create(gpu_, device, false);
    const auto events = std::make_shared<EventPool>(gpu_, device);
    DeviceBuffer memory(gpu_, device);
    const auto buffer = memory.Reserve(4096);
    const auto event = events->Take();
    ASSERT_TRUE(stream && buffer && event);
    const std::byte value{3};
    Expect(gpu_->Fill(buffer->data(), {&value, 1}, 4096, stream->get()));
    Expect(gpu_->Record(**event, stream->get()));
    Expect(gpu_->Await(**event, Soon()));
  });
  thread.join();
}

TEST_F(GpuRuntimeTest, DeviceGuardRestoresThePreviousDevice) {
  std::thread thread([&] {
    EXPECT_EQ(*gpu_->Current(), -1);  // the query must not create a context
    EXPECT_EQ(*gpu_->Current(), -1);
    const int last = gpu_->device_count() - 1;
    Expect(gpu_->MakeCurrent(last));
    {
      const DeviceGuard first(*gpu_, 0);
      Expect(first.status());
      EXPECT_EQ(*gpu_->Current(), 0);
    }
    EXPECT_EQ(*gpu_->Current(), last);
  });
  thread.join();
}

TEST_F(GpuRuntimeTest, PinnedMemoryIsReadByKernels) {
  const auto pool = std::make_shared<PinnedPool>(gpu_, 1u << 20);
  const auto pinned = pool->Take(10'000);
  ASSERT_TRUE(pinned);
  std::memset(pinned->get(), 0x5A, 10'000);
  std::byte* const to = Upload(std::vector<std::byte>(10'000));
  const SegmentCopy copy{pinned->get(), to, 10'000};
  Expect(gpu_->CopyMany({&copy, 1}, {.dtype = DType::kUInt8}, stream()));
  EXPECT_EQ(Download(to, 10'000), std::vector<std::byte>(10'000, std::byte{0x5A}));
}

TEST_F(GpuRuntimeTest, OutOfMemoryIsRecoverable) {
  const auto memory = gpu_->AllocateDevice(0, std::size_t{1} << 50);
  ASSERT_FALSE(memory);
  EXPECT_EQ(memory.error().code(), StatusCode::kResource);
  EXPECT_NE(memory.error().message().find("cudaErrorMemoryAllocation"), std::string::npos);
  Upload(std::vector<std::byte>(100));  // the device still works
}

}  // namespace
}  // namespace hora
