// Runs the plugin's host code against a fake CUDA runtime that enforces the rules of graph capture.
#include <cuda_runtime_api.h>
#include <gtest/gtest.h>

#include <string>
#include <string_view>
#include <vector>

#include "hora/cuda/cuda_abi.h"
#include "hora/cuda/plugin/entry_points.h"

namespace {

// One device, on which another thread captures a graph in the global mode.
struct FakeCuda {
  cudaStreamCaptureMode mode = cudaStreamCaptureModeGlobal;  // of the calling thread
  cudaStreamCaptureStatus capture = cudaStreamCaptureStatusNone;
  std::vector<std::string> unsafe_calls;  // calls that invalidated the capture
  int exchanges = 0;
  int streams = 0;  // number created
  int runtime_version = 13000;
  int driver_version = 13000;
} cuda;

// A call that CUDA's documentation lists as potentially unsafe during a capture.
cudaError_t Unsafe(const char* what) {
  if (cuda.mode == cudaStreamCaptureModeRelaxed) return cudaSuccess;
  cuda.unsafe_calls.push_back(what);
  return cudaErrorStreamCaptureUnsupported;
}

int dummy = 0;  // its address stands in for any stream, event or memory

// Fake driver contexts. Streams belong to a different context than the calling thread.
int streams_context = 0, threads_context = 0;
void* current_context = &threads_context;
std::vector<void*> made_current;

void* DriverFunction(std::string_view name) {
  static constexpr auto kCurrent = [](void** context) { return *context = current_context, 0; };
  static constexpr auto kMakeCurrent = [](void* context) {
    made_current.push_back(context);
    return current_context = context, 0;
  };
  static constexpr auto kOfStream = [](void*, void** context) {
    return *context = &streams_context, 0;
  };
  if (name == "cuCtxGetCurrent") return reinterpret_cast<void*>(+kCurrent);
  if (name == "cuCtxSetCurrent") return reinterpret_cast<void*>(+kMakeCurrent);
  return name == "cuStreamGetCtx" ? reinterpret_cast<void*>(+kOfStream) : nullptr;
}

}  // namespace

// --- The parts of the CUDA runtime that the plugin calls ---

extern "C" {

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  ++cuda.exchanges;
  std::swap(*mode, cuda.mode);
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  if (stream == nullptr || stream == cudaStreamLegacy) return cudaErrorStreamCaptureImplicit;
  *status = cuda.capture;
  return cudaSuccess;
}
cudaError_t cudaEventQuery(cudaEvent_t) { return Unsafe("cudaEventQuery"); }
cudaError_t cudaMalloc(void** memory, size_t) {
  *memory = &dummy;
  return Unsafe("cudaMalloc");
}
cudaError_t cudaFree(void*) { return Unsafe("cudaFree"); }
cudaError_t cudaHostAlloc(void** memory, size_t, unsigned) {
  *memory = &dummy;
  return Unsafe("cudaHostAlloc");
}
cudaError_t cudaFreeHost(void*) { return Unsafe("cudaFreeHost"); }

cudaError_t cudaRuntimeGetVersion(int* version) {
  return *version = cuda.runtime_version, cudaSuccess;
}
cudaError_t cudaDriverGetVersion(int* version) {
  return *version = cuda.driver_version, cudaSuccess;
}
cudaError_t cudaGetDeviceCount(int* count) { return *count = 1, cudaSuccess; }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  constexpr int kMajors[] = {9, 9, 9, 9, 9, 9, 7, 6};  // the kernels are built for 8.0
  return *properties = {.name = "GPU", .major = kMajors[device]}, cudaSuccess;
}
cudaError_t cudaGetDevice(int* device) { return *device = 0, cudaSuccess; }
cudaError_t cudaSetDevice(int) { return cudaSuccess; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  return *least = *greatest = 0, cudaSuccess;
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  static int streams[16];
  return *stream = reinterpret_cast<cudaStream_t>(&streams[cuda.streams++]), cudaSuccess;
}
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return *event = reinterpret_cast<cudaEvent_t>(&dummy), cudaSuccess;
}
cudaError_t cudaEventDestroy(cudaEvent_t) { return cudaSuccess; }
cudaError_t cudaEventRecord(cudaEvent_t, cudaStream_t) { return cudaSuccess; }
cudaError_t cudaMemcpyAsync(void*, const void*, size_t, cudaMemcpyKind, cudaStream_t) {
  return cudaSuccess;
}
const char* cudaGetErrorName(cudaError_t) { return "cudaErrorFake"; }
const char* cudaGetErrorString(cudaError_t) { return "it is fake"; }
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* found) {
  *found = cudaDriverEntryPointSuccess;
  *function = DriverFunction(name);
  return cudaSuccess;
}

}  // extern "C"

namespace hora {

// --- Stubs for the plugin's kernels, which need nvcc ---

int CopyMany(const hora_cuda_segment*, std::size_t, const hora_cuda_element*, void*,
             hora_cuda_error*) {
  return 0;
}
int Fill(void*, const void*, std::size_t, std::uint64_t, void*, hora_cuda_error*) { return 0; }

namespace {

class CaptureModes : public testing::Test {
 protected:
  void SetUp() override { cuda = {}; }

  const hora_cuda& plugin_ = *hora_cuda_get();
  hora_cuda_error error_{};
};

// Uses contexts, because cudaStreamGetDevice needs a CUDA 12.8 driver.
TEST_F(CaptureModes, StreamContextIsCurrentOnlyDuringTheCall) {
  made_current.clear();
  EXPECT_EQ(plugin_.copy(&dummy, &dummy, 1, &dummy, &error_), 0) << error_.text;
  EXPECT_EQ(made_current, (std::vector<void*>{&streams_context, &threads_context}));
}

TEST_F(CaptureModes, NoCallInvalidatesAnotherThreadsCapture) {
  void *stream = nullptr, *event = nullptr, *memory = nullptr, *pinned = nullptr;
  std::int32_t result = 0;
  char text[64];
  hora_cuda_properties properties{};
  EXPECT_EQ(plugin_.describe(text, sizeof(text), &result, &error_), 0);
  EXPECT_EQ(plugin_.get_properties(0, &properties, &error_), 0);
  EXPECT_EQ(plugin_.make_current(0, &error_), 0);
  EXPECT_EQ(plugin_.create_stream(0, 1, &stream, &error_), 0);
  EXPECT_EQ(plugin_.create_event(0, &event, &error_), 0);
  EXPECT_EQ(plugin_.record(event, stream, &error_), 0);
  EXPECT_EQ(plugin_.wait(stream, event, &error_), 0);
  EXPECT_EQ(plugin_.is_capturing(stream, &result, &error_), 0);
  EXPECT_EQ(plugin_.is_done(event, &result, &error_), 0) << error_.text;
  EXPECT_EQ(result, 1);
  EXPECT_EQ(plugin_.allocate_device(0, 1, &memory, &error_), 0) << error_.text;
  EXPECT_EQ(plugin_.allocate_pinned(1, &pinned, &error_), 0) << error_.text;
  EXPECT_EQ(plugin_.copy(memory, pinned, 1, stream, &error_), 0);
  plugin_.free_pinned(pinned);
  plugin_.free_device(memory);
  plugin_.destroy_event(event);
  plugin_.destroy_stream(stream);
  EXPECT_EQ(cuda.unsafe_calls, std::vector<std::string>{});
  EXPECT_EQ(cuda.mode, cudaStreamCaptureModeGlobal) << "the thread's mode is restored";
}

TEST_F(CaptureModes, EnqueueCallsDoNotChangeTheMode) {
  plugin_.record(&dummy, &dummy, &error_);
  plugin_.wait(&dummy, &dummy, &error_);
  plugin_.copy(&dummy, &dummy, 1, &dummy, &error_);
  EXPECT_EQ(cuda.exchanges, 0);
}

// PyTorch may access a stream on which it allocated an output.
TEST_F(CaptureModes, StreamsAreReusedAndNeverDestroyed) {
  void *first = nullptr, *second = nullptr, *other = nullptr;
  ASSERT_EQ(plugin_.create_stream(3, 1, &first, &error_), 0);
  ASSERT_EQ(plugin_.create_stream(3, 0, &other, &error_), 0);
  plugin_.destroy_stream(first);
  ASSERT_EQ(plugin_.create_stream(3, 1, &second, &error_), 0);
  EXPECT_EQ(second, first);
  EXPECT_NE(other, first);
  ASSERT_EQ(plugin_.create_stream(3, 1, &second, &error_), 0);
  EXPECT_NE(second, first) << "the first stream is in use";
}

TEST_F(CaptureModes, AModeIsExchangedForOtherLibraries) {
  auto mode = static_cast<std::int32_t>(cudaStreamCaptureModeRelaxed);
  plugin_.exchange_capture_mode(&mode);
  EXPECT_EQ(mode, cudaStreamCaptureModeGlobal);
  EXPECT_EQ(cudaFree(nullptr), cudaSuccess) << "a library's own call";
  plugin_.exchange_capture_mode(&mode);
  EXPECT_EQ(mode, cudaStreamCaptureModeRelaxed);
  EXPECT_EQ(cudaFree(nullptr), cudaErrorStreamCaptureUnsupported);
}

TEST_F(CaptureModes, AStreamIsCapturedUntilItsCaptureHasEnded) {
  for (const auto& [status, captured] : {std::pair{cudaStreamCaptureStatusNone, 0},
                                         {cudaStreamCaptureStatusActive, 1},
                                         {cudaStreamCaptureStatusInvalidated, 1}}) {
    cuda.capture = status;
    std::int32_t result = -1;
    EXPECT_EQ(plugin_.is_capturing(&dummy, &result, &error_), 0);
    EXPECT_EQ(result, captured);
    for (void* const default_stream :
         {static_cast<void*>(nullptr), static_cast<void*>(cudaStreamLegacy)}) {
      EXPECT_EQ(plugin_.is_capturing(default_stream, &result, &error_), 0);
      EXPECT_EQ(result, 0) << "the default stream is never captured";
    }
  }
}

TEST(PluginDriver, ErrorForAnOldDriverNamesTheRemedy) {
  const auto error_for = [](int runtime, int driver) {
    cuda.runtime_version = runtime;
    cuda.driver_version = driver;
    char text[64];
    std::int32_t devices = 0;
    hora_cuda_error error{};
    hora_cuda_get()->describe(text, sizeof(text), &devices, &error);
    return std::string(error.text);
  };
  for (const int driver : {12000, 12080}) {
    EXPECT_NE(error_for(13000, driver).find("driver 580 or newer"), std::string::npos);
    EXPECT_NE(error_for(13000, driver).find("reinstall hora with nvcc 12.8"), std::string::npos);
  }
  EXPECT_EQ(error_for(12080, 12000), "hora needs NVIDIA driver 530 or newer");
  EXPECT_EQ(error_for(12080, 12020), "");
  EXPECT_EQ(error_for(13000, 13000), "");
}

TEST(PluginArchitectures, GpuWithoutKernelsIsRejected) {
  void* stream = nullptr;
  hora_cuda_error error{};
  EXPECT_NE(hora_cuda_get()->create_stream(6, 1, &stream, &error), 0);
  EXPECT_STREQ(
      error.text,
      "GPU has compute capability 7.0, but hora's kernels are built for 80. Reinstall hora "
      "with an nvcc whose --list-gpu-code includes sm_70");
  EXPECT_NE(hora_cuda_get()->create_stream(7, 1, &stream, &error), 0);
  EXPECT_STREQ(
      error.text,
      "GPU has compute capability 6.0, but hora's kernels are built for 80. hora needs 7.0 "
      "or newer");
}

}  // namespace
}  // namespace hora
