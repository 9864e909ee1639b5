#include "hora/cuda/cuda_runtime.h"

#include <dlfcn.h>

#include <chrono>
#include <filesystem>
#include <fstream>
#include <thread>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/wait.h"

namespace hora {
namespace {

using std::chrono::microseconds;

static_assert(sizeof(SegmentCopy) == sizeof(hora_cuda_segment) &&
              offsetof(SegmentCopy, from) == offsetof(hora_cuda_segment, from) &&
              offsetof(SegmentCopy, to) == offsetof(hora_cuda_segment, to) &&
              offsetof(SegmentCopy, elements) == offsetof(hora_cuda_segment, elements));

// Adapts the plugin's C functions. Owns nothing. Thread-safe. Only Await and allocations block.
class CudaRuntime final : public DeviceRuntime {
 public:
  CudaRuntime(const hora_cuda& functions, std::string description, int devices)
      : functions_(functions), description_(std::move(description)), devices_(devices) {}

  std::string description() const override { return description_; }
  int device_count() const override { return devices_; }

  Result<DeviceProperties> GetProperties(int device) override {
    hora_cuda_properties properties{};
    Status status = Call(functions_.get_properties, device, &properties);
    if (!status.ok()) return Fail(std::move(status));
    return DeviceProperties{.name = properties.name,
                            .uuid = properties.uuid,
                            .compute_major = properties.compute_major,
                            .compute_minor = properties.compute_minor,
                            .memory_bytes = properties.memory_bytes};
  }

  Status MakeCurrent(int device) override { return Call(functions_.make_current, device); }
  Result<int> Current() override {
    std::int32_t device = -1;
    Status status = Call(functions_.current, &device);
    if (!status.ok()) return Fail(std::move(status));
    return device;
  }

  Result<DeviceStream> CreateStream(int device, bool urgent) override {
    DeviceStream stream;
    Status status = Call(functions_.create_stream, device, urgent ? 1 : 0, &stream.native);
    if (!status.ok()) return Fail(std::move(status));
    return stream;
  }
  void Destroy(DeviceStream stream) noexcept override { functions_.destroy_stream(stream.native); }

  Result<DeviceEvent> CreateEvent(int device) override {
    DeviceEvent event;
    Status status = Call(functions_.create_event, device, &event.native);
    if (!status.ok()) return Fail(std::move(status));
    return event;
  }
  void Destroy(DeviceEvent event) noexcept override { functions_.destroy_event(event.native); }

  Status Record(DeviceEvent event, DeviceStream stream) override {
    return Call(functions_.record, event.native, stream.native);
  }
  Status Wait(DeviceStream stream, DeviceEvent event) override {
    return Call(functions_.wait, stream.native, event.native);
  }

  Result<bool> IsCapturing(DeviceStream stream) override {
    std::int32_t capturing = 0;
    Status status = Call(functions_.is_capturing, stream.native, &capturing);
    if (!status.ok()) return Fail(std::move(status));
    return capturing != 0;
  }
  CaptureMode ExchangeCaptureMode(CaptureMode mode) noexcept override {
    auto exchanged = static_cast<std::int32_t>(mode);
    functions_.exchange_capture_mode(&exchanged);
    return static_cast<CaptureMode>(exchanged);
  }

  Result<bool> IsDone(DeviceEvent event) override {
    std::int32_t done = 0;
    Status status = Call(functions_.is_done, event.native, &done);
    if (!status.ok()) return Fail(std::move(status));
    return done != 0;
  }

  // Polls, because cudaEventSynchronize has no deadline.
  Status Await(DeviceEvent event, TimePoint deadline) override {
    const TimePoint sleep_after = Now() + microseconds(100);
    while (true) {
      const Result<bool> done = IsDone(event);
      if (!done) return done.error();
      if (*done) return Status::Ok();
      const TimePoint now = Now();
      if (now >= deadline) {
        return Error(
            StatusCode::kTimeout,
            "timed out waiting for a GPU event: earlier work on its stream is still running, "
            "or is waiting for another rank");
      }
      if (now < sleep_after) {
        YieldCore();
      } else {
        std::this_thread::sleep_for(microseconds(20));
      }
    }
  }

  Result<std::byte*> AllocateDevice(int device, std::size_t bytes) override {
    void* memory = nullptr;
    Status status = Call(functions_.allocate_device, device, bytes, &memory);
    if (!status.ok()) return Fail(WithSize(std::move(status), bytes));
    return static_cast<std::byte*>(memory);
  }
  void FreeDevice(std::byte* memory) noexcept override { functions_.free_device(memory); }

  Result<std::byte*> AllocatePinned(std::size_t bytes) override {
    void* memory = nullptr;
    Status status = Call(functions_.allocate_pinned, bytes, &memory);
    if (!status.ok()) return Fail(WithSize(std::move(status), bytes));
    return static_cast<std::byte*>(memory);
  }
  void FreePinned(std::byte* memory) noexcept override { functions_.free_pinned(memory); }

  Status Copy(std::byte* to, const std::byte* from, std::size_t bytes,
              DeviceStream stream) override {
    return Call(functions_.copy, to, from, bytes, stream.native);
  }

  Status CopyMany(std::span<const SegmentCopy> segments, const ElementCopy& element,
                  DeviceStream stream) override {
    const hora_cuda_element c_element{.dtype = static_cast<std::uint8_t>(element.dtype),
                                      .bytes = static_cast<std::uint8_t>(SizeOf(element.dtype)),
                                      .divisor = element.divisor,
                                      .scale = element.scale};
    const auto* const list = reinterpret_cast<const hora_cuda_segment*>(segments.data());
    return Call(functions_.copy_many, list, segments.size(), &c_element, stream.native);
  }

  Status Fill(std::byte* to, std::span<const std::byte> element, std::uint64_t count,
              DeviceStream stream) override {
    return Call(functions_.fill, to, element.data(), element.size(), count, stream.native);
  }

 private:
  // Calls a function of the plugin, whose last parameter receives the error.
  template <class Function, class... Args>
  static Status Call(Function function, Args... args) {
    hora_cuda_error error;  // uninitialized: read only after a failure
    if (function(args..., &error) == 0) return Status::Ok();
    if (error.lost == 0) return Error(StatusCode::kResource, "CUDA: {}", error.text);
    return Error(StatusCode::kInternal,
                 "CUDA: {}; this process cannot use the device any more. Restart the process",
                 error.text);
  }

  static Status WithSize(Status status, std::size_t bytes) {
    return status.WithMessage(fmt::format("{} ({} bytes)", status.message(), bytes));
  }

  const hora_cuda& functions_;
  const std::string description_;
  const int devices_;
};

// A build that omits the plugin installs a file with the reason instead (CudaPlugin.cmake).
Status MissingPluginError(const std::filesystem::path& plugin) {
  std::ifstream file(plugin.parent_path() / "hora_cuda_omitted.txt");
  std::string reason;
  if (!std::getline(file, reason)) {
    return Error(StatusCode::kResource,
                 "GPUs cannot be used: there is no {}. Set HORA_PLUGIN_DIRECTORY to the folder of "
                 "the CUDA plugin, or unset it; otherwise reinstall hora",
                 plugin.string());
  }
  return Error(StatusCode::kResource,
               "GPUs cannot be used: there is no {}, because the build omitted the CUDA plugin: "
               "{}. Install a wheel that includes it, or run 'pip install "
               "--config-settings=cmake.define.HORA_CUDA=REQUIRED .' in the source tree",
               plugin.string(), reason);
}

}  // namespace

Result<std::shared_ptr<DeviceRuntime>> MakeCudaRuntime(const hora_cuda* functions,
                                                       const std::string& where) {
  if (functions == nullptr || functions->abi != HORA_CUDA_ABI) {
    return Fail(Error(StatusCode::kResource,
                      "GPUs cannot be used: {} is from another version of hora. Reinstall hora",
                      where));
  }
  char text[256] = "";
  std::int32_t devices = 0;
  hora_cuda_error error{};
  if (functions->describe(text, sizeof(text), &devices, &error) != 0) {
    return Fail(Error(StatusCode::kResource,
                      "GPUs cannot be used: {} ({}). Check the driver with `nvidia-smi`",
                      error.text, text));
  }
  if (devices == 0) {
    return Fail(Error(StatusCode::kResource,
                      "GPUs cannot be used: no device is visible to this process ({}). Check "
                      "CUDA_VISIBLE_DEVICES",
                      text));
  }
  return std::make_shared<CudaRuntime>(*functions, text, devices);
}

Result<std::shared_ptr<DeviceRuntime>> OpenCuda(const std::string& directory) {
  const std::filesystem::path path = std::filesystem::path(directory) / "hora_cuda.so";
  std::error_code missing;
  if (!std::filesystem::exists(path, missing)) return Fail(MissingPluginError(path));
  void* const library = dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) {
    return Fail(Error(StatusCode::kResource, "GPUs cannot be used: {}", dlerror()));
  }
  using Get = const hora_cuda* (*)();
  const auto get = reinterpret_cast<Get>(dlsym(library, "hora_cuda_get"));
  return MakeCudaRuntime(get == nullptr ? nullptr : get(), path.string());
}

}  // namespace hora
