// Letting other Python threads run meanwhile.
#pragma once

#include <Python.h>
#include <unistd.h>

namespace hora::bindings {

// Releases the GIL while it lives. On the stack of a thread that has it.
//
// An interpreter that is ending unwinds a daemon thread that asks for the GIL, and to unwind a
// destructor aborts the process. So the thread sleeps until the process has ended, as Python 3.14
// has it do by itself.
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

}  // namespace hora::bindings
