#include "hora/bindings/python/thread_waits.h"

#include <pthread.h>

#include <array>
#include <string_view>
#include <thread>
#include <utility>

namespace hora::bindings {
namespace {

// Guarded by the GIL.
struct SharedWaitState {
  Duration autograd_total{};
  pybind11::object observer;
  std::thread::id observed_thread;
};

SharedWaitState& WaitState() {
  static auto* state = new SharedWaitState();  // never destroyed: Python may be gone by then
  return *state;
}

thread_local Duration thread_wait_total{};

bool IsAutogradThread() {
  thread_local const bool is_autograd = [] {
    std::array<char, 16> name{};
    pthread_getname_np(pthread_self(), name.data(), name.size());
    return std::string_view(name.data()).starts_with("pt_autograd");
  }();
  return is_autograd;
}

}  // namespace

void AddThreadWait(Duration duration) {
  (IsAutogradThread() ? WaitState().autograd_total : thread_wait_total) += duration;
}

Duration ThreadWaitTime() { return thread_wait_total + WaitState().autograd_total; }

void SetWaitObserver(pybind11::object observer) {
  WaitState().observed_thread = std::this_thread::get_id();
  WaitState().observer = observer.is_none() ? pybind11::object() : std::move(observer);
}

void NotifyWaitObserver(bool is_start) {
  const SharedWaitState& state = WaitState();
  if (!state.observer) return;
  if (state.observed_thread != std::this_thread::get_id() && !IsAutogradThread()) return;
  const pybind11::object observer = state.observer;  // the call may remove it
  observer(is_start);
}

}  // namespace hora::bindings
