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
class WithoutGil {
 public:
  WithoutGil() : state_(PyEval_SaveThread()) {}
  ~WithoutGil() {
    try {
      PyEval_RestoreThread(state_);
    } catch (...) {
      while (true) pause();
    }
  }
  WithoutGil(const WithoutGil&) = delete;
  WithoutGil& operator=(const WithoutGil&) = delete;

 private:
  PyThreadState* const state_;
};

}  // namespace hora::bindings
