// Threads that run beside the application for the whole job.
#pragma once

#include <pthread.h>

#include <csignal>
#include <thread>
#include <utility>

namespace hora {

// Starts a thread that blocks all signals, because the application's threads may rely on being
// interrupted. `name` has at most 15 characters. Throws std::system_error on failure.
template <class Body>
std::jthread StartServiceThread(const char* name, Body body) {
  struct SignalBlock {
    SignalBlock() {
      sigset_t all;
      sigfillset(&all);
      pthread_sigmask(SIG_SETMASK, &all, &before);
    }
    ~SignalBlock() { pthread_sigmask(SIG_SETMASK, &before, nullptr); }
    sigset_t before;
  } const block;
  std::jthread thread(std::move(body));
  pthread_setname_np(thread.native_handle(), name);
  return thread;
}

}  // namespace hora
