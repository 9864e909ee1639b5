#include "hora/bindings/python/gil.h"

#include <unistd.h>

#include <atomic>
#include <chrono>
#include <cstdint>

#include "hora/base/clock.h"
#include "hora/base/wait.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// How long exit waits for GilAcquire holders, which may be blocked in PyTorch's allocator.
constexpr Duration kExitTimeout = std::chrono::seconds(10);
constexpr std::uint32_t kClosed = 1u << 31;

// The number of holders, plus the kClosed bit. Not a mutex, which a fork could leave locked.
std::atomic<std::uint32_t> gate{0};

void Close(pid_t owner) {
  gate.fetch_or(kClosed);
  if (getpid() != owner) return;  // in a forked child, the holders do not exist
  const GilRelease release;
  const TimePoint deadline = Now() + kExitTimeout;
  for (std::uint32_t state = gate.load(); state != kClosed; state = gate.load()) {
    if (Now() >= deadline) return;
    FutexWait(gate, state, deadline);
  }
}

}  // namespace

GilAcquire::GilAcquire() {
  std::uint32_t state = gate.load();
  do {
    if ((state & kClosed) != 0) return;
  } while (!gate.compare_exchange_weak(state, state + 1));
  gil_.emplace();
}

GilAcquire::~GilAcquire() {
  if (!ok()) return;
  gil_.reset();
  if (gate.fetch_sub(1) - 1 == kClosed) FutexWakeAll(gate);
}

void GilAcquire::CloseAtExit() {
  const py::cpp_function close([owner = getpid()] { Close(owner); });
  py::module_::import("atexit").attr("register")(close);
}

}  // namespace hora::bindings
