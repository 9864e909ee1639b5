// A seeded scheduler with a virtual clock. It runs the threads of simulated processes one at a
// time.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "sim/random.h"

namespace hora::sim {

struct Process {
  std::string name;
  int pid = 0;
  int host = 0;
  int pauses = 0;  // the threads run only while this is zero
  bool is_dead = false;
};

// Identifies what a thread waits for: a file and an offset, or zero and an address.
using WaitKey = std::pair<std::uint64_t, std::uint64_t>;
inline WaitKey KeyOf(const void* address) { return {0, reinterpret_cast<std::uintptr_t>(address)}; }

// Owns the threads, which are fibers with their own thread-local variables. The code under test
// reaches the scheduler through the functions that thread_calls.cc replaces. The seed determines
// every choice. One scheduler may run per real process; see RunSeed. It frees no killed thread.
class Scheduler {
 public:
  explicit Scheduler(std::uint64_t seed);
  ~Scheduler();

  // Returns the scheduler of the calling thread, or null if that thread is not simulated.
  static Scheduler* Current();

  // Runs `main` as the first thread, and all other threads until `main` returns.
  void Run(std::function<void()> main);

  Random& random() { return random_; }
  Duration RandomDuration(Duration low, Duration high);
  int cores() const { return cores_; }  // of each host
  TimePoint now() const { return now_; }

  Process& AddProcess(std::string name, int host);
  int Spawn(Process& process, std::function<void()> body);  // returns the thread's id, from 1
  bool HasEnded(int thread) const;
  // Calls `event` outside all threads. Events with equal times keep their order.
  void At(TimePoint time, std::function<void()> event);
  void Wake(WaitKey key);
  // Calls `observer` whenever a thread blocks, uses a futex or ends.
  void OnKernelEntry(std::function<void()> observer) { on_kernel_entry_ = std::move(observer); }

  // The following methods apply to the calling thread.
  int thread() const;
  Process& process() const;
  void EnterKernel() const { on_kernel_entry_(); }
  bool Wait(WaitKey key, TimePoint deadline);  // returns false if the deadline has ended the wait
  void Sleep(Duration duration);
  void Join(int thread);
  void AtThreadExit(std::function<void()> destructor);
  // Takes a little time, and may run other threads.
  void Preempt();
  void SetPreemptible(bool is_preemptible);  // calls may nest

  // Appends a line with the time and the process to the transcript, which a failure prints.
  void Trace(std::string_view text) const;
  [[noreturn]] void Fail(std::string_view message) const;
  template <class... Args>
  void Expect(bool condition, fmt::format_string<Args...> format, Args&&... args) const {
    if (!condition) Fail(fmt::format(format, std::forward<Args>(args)...));
  }

 private:
  struct Thread;

  static void Enter();
  void Leave();
  void Resume(Thread& thread);
  Thread& Pick();

  Random random_;
  const int preemption_period_;  // the mean number of calls of Preempt between two switches
  const int cores_;
  TimePoint now_;
  std::deque<Process> processes_;
  std::vector<std::unique_ptr<Thread>> threads_;  // by id - 1
  std::vector<Thread*> live_;
  std::vector<Thread*> runnable_;
  std::multimap<TimePoint, std::function<void()>> events_;
  std::function<void()> on_kernel_entry_ = [] {};
  const std::unique_ptr<Thread> host_;  // the real thread
  Thread* current_ = nullptr;
  std::uint64_t switches_ = 0;
};

}  // namespace hora::sim
