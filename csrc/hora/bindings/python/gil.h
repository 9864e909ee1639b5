// Scoped acquisition and release of the GIL that are safe during interpreter shutdown.
#pragma once

#include <pybind11/pybind11.h>
#include <unistd.h>

#include <optional>

namespace hora::bindings {

// Acquires the GIL for its scope. If the interpreter is shutting down, where acquiring the GIL
// would kill or hang the thread, ok() is false and Python must not be used. Any thread may create
// one on its stack, including a thread that holds the GIL.
class GilAcquire {
 public:
  GilAcquire();
  ~GilAcquire();
  GilAcquire(const GilAcquire&) = delete;
  GilAcquire& operator=(const GilAcquire&) = delete;

  bool ok() const { return gil_.has_value(); }

  // Registers an atexit handler that blocks new acquisitions and waits a few seconds for current
  // holders. Call once, with the GIL, on module import, so that the handler runs late during exit.
  static void CloseAtExit();

 private:
  std::optional<pybind11::gil_scoped_acquire> gil_;
};

// Releases the GIL for its scope. The calling thread must hold the GIL.
//
// During interpreter shutdown, Python unwinds a daemon thread that requests the GIL, and unwinding
// out of a destructor aborts the process. The thread sleeps until exit instead, as in Python 3.14.
class GilRelease {
 public:
  GilRelease() : state_(PyEval_SaveThread()) {}
  ~GilRelease() {
    try {
      PyEval_RestoreThread(state_);
    } catch (...) {
      while (true) pause();
    }
  }
  GilRelease(const GilRelease&) = delete;
  GilRelease& operator=(const GilRelease&) = delete;

 private:
  PyThreadState* const state_;
};

// Returns the result of `function`, which may block and must not use Python.
template <class Function>
auto WithoutGil(const Function& function) {
  const GilRelease release;
  return function();
}

}  // namespace hora::bindings
