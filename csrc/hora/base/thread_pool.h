// Helper threads that run the parts of a large copy or reduction.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <thread>

namespace hora {

// Owns size() - 1 helper threads; the thread that calls Run is the remaining one. A helper starts
// when it is first needed. After a task it polls briefly for the next one, and then sleeps without
// a timer. Thread-safe. A forked child has no helpers, so it must neither use nor destroy the pool.
class ThreadPool {
 public:
  // Declares that the program is blocked while this object lives, so that its cores are idle.
  // Outside such a scope the helpers would compete with the program's own threads. `pool` may be
  // null.
  class IdleScope {
   public:
    explicit IdleScope(ThreadPool* pool) : pool_(pool) {
      if (pool_ != nullptr) pool_->idle_scopes_.fetch_add(1, std::memory_order_relaxed);
    }
    ~IdleScope() {
      if (pool_ != nullptr) pool_->idle_scopes_.fetch_sub(1, std::memory_order_relaxed);
    }
    IdleScope(const IdleScope&) = delete;
    IdleScope& operator=(const IdleScope&) = delete;

   private:
    ThreadPool* const pool_;
  };

  explicit ThreadPool(int size);
  ~ThreadPool();  // joins the helpers; no Run may be in progress
  ThreadPool(const ThreadPool&) = delete;
  ThreadPool& operator=(const ThreadPool&) = delete;

  int size() const { return size_; }
  // Returns the number of threads to use: size() inside an IdleScope, and otherwise 1.
  int available() const { return idle_scopes_.load(std::memory_order_relaxed) > 0 ? size_ : 1; }

  // Calls task(i) once for each i in [0, count), and blocks until all calls have returned. Requires
  // 1 <= count <= size(), and a task that neither blocks nor throws. Task i is offered to the same
  // helper every time, which keeps its data in that core's cache. The caller runs task 0, and then
  // every task whose helper has not begun, so a helper without a core causes no wait. If another
  // Run is in progress, the caller runs all tasks.
  template <class Task>
  void Run(int count, const Task& task) {
    Run(count, {&task, [](const void* of, int i) noexcept { (*static_cast<const Task*>(of))(i); }});
  }

 private:
  struct Job {
    const void* task = nullptr;
    void (*call)(const void* task, int index) noexcept = nullptr;
  };
  struct alignas(64) Helper {
    std::atomic<std::uint32_t> state{0};  // a HelperState, which is also the futex word
    Job job;                              // written before the state becomes kPosted
    std::jthread thread;                  // not joinable until it has started
  };

  void Run(int count, Job job);
  void Post(int index, Job job);
  void Serve(int index);
  Helper& helper(int index) const { return helpers_[static_cast<std::size_t>(index - 1)]; }

  const int size_;
  const std::unique_ptr<Helper[]> helpers_;  // for tasks 1 to size_ - 1
  std::atomic<int> idle_scopes_{0};
  std::atomic<bool> is_running_{false};
};

}  // namespace hora
