// Starts the threads of hora, which leave signals to the application's threads.
#pragma once

#include <pthread.h>

#include <csignal>
#include <initializer_list>
#include <thread>
#include <utility>

namespace hora {

// Starts a thread that blocks the asynchronous signals, because the application may rely on being
// interrupted, or may block a signal later to accept it with sigwait. Faults stay unblocked, since
// Linux would otherwise kill the process without calling its crash handler. The thread must not
// start another program, which would inherit the mask.
//
// `name` has at most 15 characters. Throws std::system_error on failure.
template <class Body>
std::jthread StartServiceThread(const char* name, Body body) {
  struct SignalBlock {
    SignalBlock() {
      sigset_t blocked;
      sigfillset(&blocked);
      for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGTRAP, SIGSYS}) {
        sigdelset(&blocked, fault);
      }
      pthread_sigmask(SIG_SETMASK, &blocked, &before);
    }
    ~SignalBlock() { pthread_sigmask(SIG_SETMASK, &before, nullptr); }
    sigset_t before;
  } const block;
  std::jthread thread(std::move(body));
  pthread_setname_np(thread.native_handle(), name);
  return thread;
}

}  // namespace hora
