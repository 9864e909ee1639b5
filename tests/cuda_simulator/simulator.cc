#include "cuda_simulator/simulator.h"

#include <signal.h>
#include <sys/stat.h>

#include <cstdlib>
#include <sstream>
#include <utility>

#include "cuda_simulator/doorbell.h"
#include "cuda_simulator/report.h"

namespace cuda_simulator {
namespace {

// A query reports completed work only after this many attempts, or after this time.
constexpr int kQueriesUntilComplete = 32;
constexpr int kQueriesUntilCompleteIfDelayed = 256;
constexpr std::chrono::milliseconds kTimeUntilComplete(500);

struct sigaction previous_fault_handler;

TimePoint Now() { return std::chrono::steady_clock::now(); }

std::string Variable(const char* name, const char* fallback) {
  const char* const value = std::getenv(name);
  return value != nullptr ? value : fallback;
}

std::vector<int> VisibleDevices() {
  const int count = std::stoi(Variable("CUDA_SIMULATOR_DEVICES", "4"));
  std::vector<int> devices;
  if (const char* const visible = std::getenv("CUDA_VISIBLE_DEVICES")) {
    std::istringstream list(visible);
    for (int index; list >> index && index >= 0 && index < count; list.ignore()) {
      devices.push_back(index);
    }
  } else {
    for (int index = 0; index < count; ++index) devices.push_back(index);
  }
  return devices;
}

bool HasRun(const Marker& marker) {
  return marker.stream == nullptr || marker.stream->completed >= marker.position.tasks;
}

void HandleFault(int, siginfo_t* info, void*) {
  bool can_repeat = false;
  if (Backing(info->si_addr) != info->si_addr) {
    Simulator::Call("page fault", [&](Simulator& simulator) {
      can_repeat = simulator.memory().ReportFault(info->si_addr);
    });
  }
  if (can_repeat) return;
  sigaction(SIGSEGV, &previous_fault_handler, nullptr);
  raise(SIGSEGV);
}

}  // namespace

ThreadState& CurrentThread() {
  thread_local ThreadState state;
  return state;
}

Simulator& Simulator::Instance() {
  static auto* const instance = new Simulator();
  return *instance;
}

Simulator::Simulator() : devices_(VisibleDevices()) {
  for (int device = 0; device < device_count(); ++device) CreateStream(device, 0);
}

cudaError_t Simulator::Call(const char* name, const std::function<void(Simulator&)>& body) {
  Simulator& simulator = Instance();
  const std::lock_guard lock(simulator.mutex_);
  CurrentThread().call = name;
  try {
    body(simulator);
    return cudaSuccess;
  } catch (const CudaError& error) {
    // hora's real plugin has its own copy of the runtime, so PyTorch never sees its last error.
    const bool is_injected =
        error.code == simulator.sticky_error || error.code == cudaErrorMemoryAllocation;
    if (!is_injected) CurrentThread().last_error = error.code;
    return error.code;
  }
}

void Simulator::FailUnimplemented(const std::string& feature) {
  ReportViolation("unimplemented", Concat(CurrentThread().call, " with ", feature));
  throw CudaError{cudaErrorNotSupported};
}

// Other libraries, such as Python's faulthandler, may replace the handler at any time.
void Simulator::InstallFaultHandler() {
  struct sigaction action = {}, replaced = {};
  action.sa_sigaction = HandleFault;
  action.sa_flags = SA_SIGINFO;
  sigaction(SIGSEGV, &action, &replaced);
  if (replaced.sa_sigaction != HandleFault) previous_fault_handler = replaced;
}

// --- Contexts ------------------------------------------------------------------------------------

std::uint64_t Simulator::GpuId(int device) const {
  if (device < 0 || device >= device_count()) throw CudaError{cudaErrorInvalidDevice};
  struct stat host = {};
  stat("/proc/self/ns/net", &host);
  return std::uint64_t{host.st_ino} << 8 | devices_[device];
}

void Simulator::SetDevice(int device) {
  if (device < 0 || device >= device_count()) throw CudaError{cudaErrorInvalidDevice};
  CurrentThread().device = device;
  CurrentThread().has_context = true;
  if (HasContext(device)) return;
  if (contexts_.empty()) {
    InstallFaultHandler();
    std::thread([this] {
      while (true) {
        const std::uint32_t count = DoorbellCount();
        Call("device thread", [this](Simulator&) { RunTasks(); });
        AwaitDoorbell(count);
      }
    }).detach();
  } else {
    ReportViolation("context",
                    Concat(CurrentThread().call, " creates a context on cuda:", device,
                           ", but the process already has one on cuda:", *contexts_.begin()));
  }
  contexts_.insert(device);
}

int Simulator::UseCurrentDevice() {
  SetDevice(CurrentThread().device);
  return CurrentThread().device;
}

// --- Streams -------------------------------------------------------------------------------------

Stream& Simulator::CreateStream(int device, int priority) {
  Stream& stream = streams_.emplace_back();
  stream.device = device;
  stream.priority = priority;
  stream.end.stream = streams_.size() - 1;
  return stream;
}

Stream& Simulator::StreamOf(cudaStream_t handle) {
  if (handle == cudaStreamPerThread) FailUnimplemented("cudaStreamPerThread");
  if (handle == nullptr || handle == cudaStreamLegacy) return DefaultStream(UseCurrentDevice());
  return *reinterpret_cast<Stream*>(handle);
}

void Simulator::Submit(Stream& stream, const std::string& name, const std::vector<Access>& accesses,
                       Task task) {
  const bool is_default = &stream == &DefaultStream(stream.device);
  const std::string description = Concat(
      name, " on ", is_default ? "the default stream" : Concat("stream ", stream.end.stream));
  for (const Access& access : accesses) {
    if (access.bytes == 0) continue;
    const Memory::Allocation* const allocation = memory_.Find(access.address, access.bytes);
    if (allocation == nullptr ||
        (allocation->device != kPinned && allocation->device != stream.device)) {
      ReportViolation(
          "invalid access",
          Concat(description, " accesses ", access.bytes,
                 " bytes that are neither pinned nor allocated on cuda:", stream.device));
      throw CudaError{cudaErrorIllegalAddress};
    }
    if (allocation->device == kPinned) InstallFaultHandler();
  }
  if (stream.capture != nullptr) {
    Enqueue(stream, [] { return true; });
    stream.captured_end = stream.end;
    return;
  }
  Enqueue(stream, std::move(task));
  const auto operation = std::make_shared<const Operation>(Operation{description, stream.end});
  for (const Access& access : accesses) {
    if (access.bytes != 0) memory_.Record(access, operation, stream.clock);
  }
}

void Simulator::Enqueue(Stream& stream, Task task) {
  ++stream.end.tasks;
  stream.clock.Advance(stream.end);
  stream.clock.Join(host_clock_);
  if (stream.tasks.empty() && task()) {
    ++stream.completed;
    return;
  }
  stream.tasks.push_back(std::move(task));
  busy_streams_.insert(&stream);
}

void Simulator::RunTasks() {
  for (bool has_advanced = true; has_advanced;) {
    has_advanced = false;
    for (Stream* const stream : busy_streams_) {
      while (!stream->tasks.empty() && stream->tasks.front()()) {
        stream->tasks.pop_front();
        ++stream->completed;
        has_advanced = true;
      }
    }
    std::erase_if(busy_streams_, [](const Stream* stream) { return stream->tasks.empty(); });
  }
  changed_.notify_all();
}

Marker Simulator::Mark(Stream& stream) {
  return {&stream, stream.end, stream.clock, stream.capture, Now()};
}

void Simulator::Wait(Stream& stream, const Marker& marker) {
  if (marker.stream == nullptr) return;
  if (stream.capture != nullptr && marker.capture != stream.capture) {
    FailCapture(*stream.capture, cudaErrorStreamCaptureIsolation,
                "makes a capturing stream wait for work outside the capture");
  }
  if (marker.capture != nullptr && std::ranges::count(captures_, marker.capture) != 0) {
    stream.capture = marker.capture;
  }
  stream.clock.Join(marker.clock);
  Enqueue(stream, [other = marker.stream, tasks = marker.position.tasks] {
    return other->completed >= tasks;
  });
}

// --- Synchronization of the host -----------------------------------------------------------------

// A successful query orders all later work after the marker, and so hides missing waits. A GPU may
// be arbitrarily slow, so a query succeeds only once the host appears to be waiting.
bool Simulator::Query(Marker& marker) {
  if (marker.capture != nullptr) {
    FailCapture(*marker.capture, cudaErrorCapturedEvent, "queries captured work");
  }
  ++queries;
  if (blocks_queries && !HasRun(marker)) Synchronize(marker);
  if (host_clock_.Includes(marker.position)) return true;
  if (!HasRun(marker)) return false;
  const bool is_delayed = Now() < delayed_until_;
  const int needed = is_delayed ? kQueriesUntilCompleteIfDelayed : kQueriesUntilComplete;
  const bool is_old = !is_delayed && Now() > marker.time + kTimeUntilComplete;
  if (++marker.queries < needed && !is_old) return false;
  OrderHostAfter(marker);
  return true;
}

void Simulator::Synchronize(Marker marker) {
  if (marker.capture != nullptr) {
    FailCapture(*marker.capture, cudaErrorStreamCaptureUnsupported, "waits for captured work");
  }
  ++host_waits;
  BlockUntil([&] { return HasRun(marker); });
  OrderHostAfter(marker);
}

void Simulator::SynchronizeDevice(int device) {
  std::vector<Marker> markers;
  for (Stream& stream : streams_) {
    if (stream.device != device || stream.capture != nullptr) continue;
    if (!host_clock_.Includes(stream.end)) markers.push_back(Mark(stream));
  }
  for (const Marker& marker : markers) Synchronize(marker);
  delayed_until_ = {};
}

void Simulator::Drain(Stream& stream) {
  BlockUntil([&, tasks = stream.end.tasks] { return stream.completed >= tasks; });
}

void Simulator::BlockUntil(const std::function<bool()>& condition) {
  changed_.wait(mutex_, condition);
}

void Simulator::Delay(std::chrono::nanoseconds duration) {
  delayed_until_ = std::max(delayed_until_, Now() + duration);
}

void Simulator::OrderHostAfter(const Marker& marker) {
  host_clock_.Join(marker.clock);
  memory_.Unprotect(host_clock_);
}

// --- Stream capture ------------------------------------------------------------------------------

void Simulator::BeginCapture(Stream& stream, cudaStreamCaptureMode mode) {
  if (&stream == &DefaultStream(stream.device)) throw CudaError{cudaErrorStreamCaptureUnsupported};
  if (stream.capture != nullptr) throw CudaError{cudaErrorIllegalState};
  stream.capture = std::make_shared<Capture>(
      Capture{++capture_count_, mode, std::this_thread::get_id(), &stream});
  captures_.push_back(stream.capture);
}

void Simulator::EndCapture(Stream& stream) {
  const std::shared_ptr<Capture> capture = stream.capture;
  if (capture == nullptr || capture->origin != &stream) throw CudaError{cudaErrorIllegalState};
  std::erase(captures_, capture);
  bool is_joined = true;
  for (Stream& member : streams_) {
    if (member.capture != capture) continue;
    member.capture = nullptr;
    is_joined &= stream.clock.Includes(std::exchange(member.captured_end, {}));
  }
  if (capture->is_invalidated) throw CudaError{cudaErrorStreamCaptureInvalidated};
  if (!is_joined) {
    FailCapture(*capture, cudaErrorStreamCaptureUnjoined,
                "finds a stream that has not been joined");
  }
}

void Simulator::CheckUnsafeCall() {
  const cudaStreamCaptureMode mode = CurrentThread().capture_mode;
  if (mode == cudaStreamCaptureModeRelaxed) return;
  for (const std::shared_ptr<Capture>& capture : captures_) {
    const bool is_forbidden =
        capture->thread == std::this_thread::get_id()
            ? capture->mode != cudaStreamCaptureModeRelaxed
            : capture->mode == cudaStreamCaptureModeGlobal && mode == cudaStreamCaptureModeGlobal;
    if (is_forbidden) {
      FailCapture(*capture, cudaErrorStreamCaptureUnsupported,
                  "is called during a capture, on a thread that is not in relaxed mode");
    }
  }
}

void Simulator::CheckNoCapture() {
  if (captures_.empty()) return;
  FailCapture(*captures_.front(), cudaErrorStreamCaptureUnsupported, "is called during a capture");
}

void Simulator::FailCapture(Capture& capture, cudaError_t code, const char* reason) {
  capture.is_invalidated = true;
  ReportViolation("capture", Concat(CurrentThread().call, " ", reason));
  throw CudaError{code};
}

}  // namespace cuda_simulator
