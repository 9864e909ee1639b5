// Starts the threads of hora, which leave signals to the application's threads.
//
// A rank may run these threads, some of which Python starts. Their names begin with "hora-".
//   progress    runs the operations that have no waiter; one per process set in use
//   handoff     finishes a transfer whose waiter has returned
//   sets        starts a set that another local rank has started
//   liveness    watches the sockets of local ranks
//   network     connects, sends heartbeats, and moves and reduces data while no caller polls
//   transfer    moves and reduces data between hosts if one thread cannot keep up
//   helper      shares large copies and reductions within a host
//   column      runs a further column of a small host
//   nccl, mpi   make that library's blocking calls; nccl aborts its communicator if the set fails
//   futures, profiler, graphs
//               complete PyTorch's futures, its profiler's events, and TensorFlow's operations
//   rendezvous  serves or awaits keys at the start
//   start       warns about missing ranks
//   pmi         calls the launcher
//   racks       measures the links
//   store       serves the job's store
//   reports     answers `hora status`
//   stack       reads the main thread's stack
//   explain     explains a stall
//   recorder    dumps the flight recorder
//   summary     analyzes the reports at growing intervals, on rank 0
//   timeline    writes the trace
//   loader      prefetches data
//   parameters  runs a parameter server
// Unnamed threads write commits, run a forked child's exit hooks, or serve Ray, Spark or tf.data.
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
