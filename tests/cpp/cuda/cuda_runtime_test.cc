#include "hora/cuda/cuda_runtime.h"

#include <gtest/gtest.h>

#include <cstdio>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <string>

#include "hora/cuda/device_guard.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

// The state of a fake plugin, which tests set and inspect.
struct FakePlugin {
  int code = 0;
  bool lost = false;
  std::int32_t devices = 2;
  int polls_until_done = 0;
  std::int32_t current = -1;
  int switches = 0;
  hora_cuda_element element{};
  std::uint64_t elements = 0;
} fake;

int FakeResult(hora_cuda_error* error) {
  if (fake.code == 0) return 0;
  std::snprintf(error->text, sizeof(error->text), "copy: cudaErrorFake: it is fake (device 1)");
  error->lost = fake.lost ? 1 : 0;
  return fake.code;
}

hora_cuda Functions() {
  hora_cuda table{};
  table.abi = HORA_CUDA_ABI;
  table.describe = [](char* text, std::size_t bytes, std::int32_t* devices,
                      hora_cuda_error* error) {
    std::snprintf(text, bytes, "CUDA 13.0, driver 0.0");
    *devices = fake.devices;
    return FakeResult(error);
  };
  table.get_properties = [](std::int32_t device, hora_cuda_properties* properties,
                            hora_cuda_error* error) {
    std::snprintf(properties->name, sizeof(properties->name), "fake %d", device);
    properties->compute_major = 9;
    return FakeResult(error);
  };
  table.make_current = [](std::int32_t device, hora_cuda_error* error) {
    if (fake.code == 0) fake.current = device;
    ++fake.switches;
    return FakeResult(error);
  };
  table.current = [](std::int32_t* device, hora_cuda_error* error) {
    *device = fake.current;
    return FakeResult(error);
  };
  table.is_done = [](void*, std::int32_t* done, hora_cuda_error* error) {
    *done = fake.polls_until_done-- <= 0 ? 1 : 0;
    return FakeResult(error);
  };
  table.allocate_device = [](std::int32_t, std::size_t, void**, hora_cuda_error* error) {
    return FakeResult(error);
  };
  table.copy_many = [](const hora_cuda_segment* segments, std::size_t count,
                       const hora_cuda_element* element, void*, hora_cuda_error* error) {
    fake.element = *element;
    for (std::size_t i = 0; i < count; ++i) fake.elements += segments[i].elements;
    return FakeResult(error);
  };
  return table;
}

class CudaRuntimeTest : public testing::Test {
 protected:
  void SetUp() override {
    fake = {};
    table_ = Functions();
  }

  hora_cuda table_{};
};

TEST_F(CudaRuntimeTest, ReportsAMissingPlugin) {
  const auto runtime = OpenCuda("/nowhere/at/all");
  ASSERT_FALSE(runtime);
  EXPECT_EQ(runtime.error().code(), StatusCode::kResource);
  EXPECT_NE(runtime.error().message().find("/nowhere/at/all/hora_cuda.so"), std::string::npos);
  EXPECT_NE(runtime.error().message().find("HORA_PLUGIN_DIRECTORY"), std::string::npos);
}

TEST_F(CudaRuntimeTest, ReportsWhyTheBuildOmittedThePlugin) {
  const auto directory = std::filesystem::path(testing::TempDir()) / "omitted_plugin";
  std::filesystem::create_directories(directory);
  std::ofstream(directory / "hora_cuda_omitted.txt") << "CUDA 11.8 is older than 12.8\n";
  const auto runtime = OpenCuda(directory.string());
  ASSERT_FALSE(runtime);
  const auto message = runtime.error().message();
  EXPECT_NE(message.find("CUDA plugin: CUDA 11.8 is older than 12.8. Install"), std::string::npos);
  EXPECT_NE(message.find("HORA_CUDA=REQUIRED"), std::string::npos);
}

TEST_F(CudaRuntimeTest, ReportsAnInvalidPluginFile) {
  const auto directory = std::filesystem::path(testing::TempDir()) / "no_plugin";
  std::filesystem::create_directories(directory);
  std::ofstream(directory / "hora_cuda.so") << "no library at all";
  const auto runtime = OpenCuda(directory.string());
  ASSERT_FALSE(runtime);
  EXPECT_EQ(runtime.error().code(), StatusCode::kResource);
  EXPECT_NE(runtime.error().message().find("hora_cuda.so"), std::string::npos);
}

TEST_F(CudaRuntimeTest, RejectsAnotherAbiVersion) {
  table_.abi = HORA_CUDA_ABI + 1;
  for (const hora_cuda* table :
       {static_cast<const hora_cuda*>(&table_), static_cast<const hora_cuda*>(nullptr)}) {
    const auto runtime = MakeCudaRuntime(table, "a file");
    ASSERT_FALSE(runtime);
    EXPECT_NE(runtime.error().message().find("a file is from another version"), std::string::npos);
  }
}

TEST_F(CudaRuntimeTest, ErrorIncludesTheDriverMessage) {
  fake.code = 35;
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_FALSE(runtime);
  EXPECT_EQ(runtime.error().code(), StatusCode::kResource);
  EXPECT_NE(runtime.error().message().find("it is fake"), std::string::npos);
  EXPECT_NE(runtime.error().message().find("CUDA 13.0, driver 0.0"), std::string::npos);
}

TEST_F(CudaRuntimeTest, ReportsThatNoDeviceIsVisible) {
  fake.devices = 0;
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_FALSE(runtime);
  EXPECT_NE(runtime.error().message().find("CUDA_VISIBLE_DEVICES"), std::string::npos);
}

TEST_F(CudaRuntimeTest, DeviceGuardRestoresThePreviousDevice) {
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_TRUE(runtime);
  fake.current = 0;
  {
    const DeviceGuard other(**runtime, 1);
    EXPECT_OK(other.status());
    EXPECT_EQ(fake.current, 1);
    const DeviceGuard same(**runtime, 1);
    EXPECT_EQ(fake.switches, 1);  // it is current already
  }
  EXPECT_EQ(fake.current, 0);
  EXPECT_EQ(fake.switches, 2);
  fake.current = -1;
  { const DeviceGuard first(**runtime, 1); }
  EXPECT_EQ(fake.current, 1);  // no previous device to restore
  fake.code = 100;
  const DeviceGuard failed(**runtime, 0);
  EXPECT_NE(failed.status().message().find("it is fake"), std::string::npos);
}

TEST_F(CudaRuntimeTest, ForwardsArgumentsToThePlugin) {
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_TRUE(runtime);
  EXPECT_EQ((*runtime)->description(), "CUDA 13.0, driver 0.0");
  EXPECT_EQ((*runtime)->device_count(), 2);
  EXPECT_EQ((*runtime)->GetProperties(1)->name, "fake 1");
  const SegmentCopy segments[] = {{nullptr, nullptr, 3}, {nullptr, nullptr, 4}};
  const ElementCopy element{.dtype = DType::kBFloat16, .scale = 0.5, .divisor = 3};
  EXPECT_OK((*runtime)->CopyMany(segments, element, {}));
  EXPECT_EQ(fake.elements, 7u);
  EXPECT_EQ(fake.element.dtype, static_cast<std::uint8_t>(DType::kBFloat16));
  EXPECT_EQ(fake.element.bytes, 2);
  EXPECT_EQ(fake.element.scale, 0.5);
  EXPECT_EQ(fake.element.divisor, 3);
}

TEST_F(CudaRuntimeTest, DistinguishesALostDeviceFromAFailedCall) {
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_TRUE(runtime);
  fake.code = 2;
  const auto memory = (*runtime)->AllocateDevice(0, 12345);
  ASSERT_FALSE(memory);
  EXPECT_EQ(memory.error().code(), StatusCode::kResource);
  EXPECT_NE(memory.error().message().find("12345 bytes"), std::string::npos);
  fake.lost = true;
  const Status status = (*runtime)->CopyMany({}, {}, {});
  EXPECT_EQ(status.code(), StatusCode::kInternal);
  EXPECT_NE(status.message().find("(device 1)"), std::string::npos);
}

TEST_F(CudaRuntimeTest, AwaitsAnEventUntilTheDeadline) {
  const auto runtime = MakeCudaRuntime(&table_, "a file");
  ASSERT_TRUE(runtime);
  const TimePoint now = SteadyClock::Instance().Now();
  fake.polls_until_done = 50;
  EXPECT_OK((*runtime)->Await({}, now + std::chrono::seconds(60)));
  fake.polls_until_done = 1'000'000'000;
  EXPECT_EQ((*runtime)->Await({}, now).code(), StatusCode::kTimeout);
  fake.code = 700;
  fake.lost = true;
  EXPECT_EQ((*runtime)->Await({}, now + std::chrono::seconds(60)).code(), StatusCode::kInternal);
}

}  // namespace
}  // namespace hora
