#include "scheduler/scheduler.h"

#include <cxxabi.h>
#include <link.h>
#include <sys/mman.h>
#include <ucontext.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <exception>
#include <optional>
#include <span>

namespace hora::sim {
namespace {

constexpr TimePoint kStart{std::chrono::hours(1)};
constexpr Duration kMaxRunTime = std::chrono::hours(2);
constexpr Duration kPreemptCost = std::chrono::nanoseconds(500);
constexpr Duration kMaxPreemptDelay = std::chrono::microseconds(300);
constexpr std::size_t kStackBytes = 1u << 20;
constexpr std::size_t kGuardBytes = 64u << 10;

Scheduler* running = nullptr;  // set while a simulated thread runs

// The thread-local variables of the executable, and their initial values.
struct ThreadLocalBlock {
  std::span<std::byte> memory;
  std::vector<std::byte> initial;
};

const ThreadLocalBlock& ThreadLocals() {
  static const ThreadLocalBlock block = [] {
    ThreadLocalBlock found;
    const auto visit = [](dl_phdr_info* info, std::size_t, void* data) {
      auto& result = *static_cast<ThreadLocalBlock*>(data);
      for (const auto& header : std::span(info->dlpi_phdr, info->dlpi_phnum)) {
        if (header.p_type != PT_TLS) continue;
        result.memory = {static_cast<std::byte*>(info->dlpi_tls_data), header.p_memsz};
        const auto* image = reinterpret_cast<const std::byte*>(info->dlpi_addr + header.p_vaddr);
        result.initial.assign(image, image + header.p_filesz);
        result.initial.resize(header.p_memsz);
      }
      return 1;  // the executable is the first object
    };
    dl_iterate_phdr(visit, &found);
    return found;
  }();
  return block;
}

}  // namespace

// The state that a real thread has for itself.
struct ThreadLocalState {
  std::vector<std::byte> variables = ThreadLocals().initial;
  std::byte exceptions[2 * sizeof(void*)] = {};  // __cxa_eh_globals of the Itanium ABI
  int error = 0;

  void Save() {
    error = errno;
    std::ranges::copy(ThreadLocals().memory, variables.begin());
    std::memcpy(exceptions, abi::__cxa_get_globals(), sizeof(exceptions));
  }
  void Restore() const {
    std::ranges::copy(variables, ThreadLocals().memory.begin());
    std::memcpy(abi::__cxa_get_globals(), exceptions, sizeof(exceptions));
    errno = error;
  }
};

struct Scheduler::Thread {
  int id = 0;
  Process* process = nullptr;
  std::function<void()> body;
  std::vector<std::function<void()>> destructors;
  ucontext_t context;
  ThreadLocalState locals;
  std::optional<WaitKey> awaited;
  TimePoint runnable_at;
  int preemption_locks = 0;
  bool has_returned = false;
};

Scheduler::Scheduler(std::uint64_t seed)
    : random_(seed),
      preemption_period_(1 << random_.Between(1, 7)),
      cores_(1 << random_.Between(0, 3)),
      now_(kStart),
      host_(std::make_unique<Thread>()) {}

Scheduler::~Scheduler() = default;

Scheduler* Scheduler::Current() { return running; }

void Scheduler::Run(std::function<void()> main) {
  const int first = Spawn(AddProcess("test", 0), std::move(main));
  host_->locals.Save();
  while (!HasEnded(first)) Resume(Pick());
  host_->locals.Restore();
  Trace(fmt::format("finished after {} context switches", switches_));
}

// Runs the events that are due, and advances the clock until a thread can run.
Scheduler::Thread& Scheduler::Pick() {
  for (;;) {
    while (!events_.empty() && events_.begin()->first <= now_) {
      events_.extract(events_.begin()).mapped()();
    }
    std::erase_if(live_, [&](const Thread* thread) { return HasEnded(thread->id); });
    TimePoint next = events_.empty() ? TimePoint::max() : events_.begin()->first;
    runnable_.clear();
    for (Thread* const thread : live_) {
      if (thread->process->pauses > 0) continue;
      if (thread->runnable_at <= now_) runnable_.push_back(thread);
      next = std::min(next, thread->runnable_at);
    }
    Expect(next != TimePoint::max(), "deadlock: all threads wait without a deadline");
    Expect(next < kStart + kMaxRunTime, "the simulation does not finish");
    if (!runnable_.empty()) return *random_.Pick(runnable_);
    now_ = next;
  }
}

void Scheduler::Resume(Thread& thread) {
  ++switches_;
  current_ = &thread;
  thread.locals.Restore();
  running = this;
  swapcontext(&host_->context, &thread.context);
  running = nullptr;
  thread.locals.Save();
  current_ = nullptr;
}

void Scheduler::Leave() { swapcontext(&current_->context, &host_->context); }

void Scheduler::Enter() {
  Scheduler& self = *running;
  Thread& thread = *self.current_;
  try {
    std::exchange(thread.body, nullptr)();
  } catch (const std::exception& failure) {
    self.Fail(fmt::format("uncaught exception: {}", failure.what()));
  }
  for (; !thread.destructors.empty(); thread.destructors.pop_back()) thread.destructors.back()();
  self.EnterKernel();
  thread.has_returned = true;
  self.Wake(KeyOf(&thread));
  self.Leave();
}

Duration Scheduler::RandomDuration(Duration low, Duration high) {
  return low + Duration(random_.Next() % static_cast<std::uint64_t>((high - low).count() + 1));
}

Process& Scheduler::AddProcess(std::string name, int host) {
  const int pid = 1000 + static_cast<int>(processes_.size());
  return processes_.emplace_back(Process{.name = std::move(name), .pid = pid, .host = host});
}

int Scheduler::Spawn(Process& process, std::function<void()> body) {
  Thread& thread = *threads_.emplace_back(std::make_unique<Thread>());
  thread.id = static_cast<int>(threads_.size());
  thread.process = &process;
  thread.body = std::move(body);
  void* const stack =
      mmap(nullptr, kStackBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  Expect(stack != MAP_FAILED, "cannot allocate a stack");
  mprotect(stack, kGuardBytes, PROT_NONE);
  getcontext(&thread.context);
  thread.context.uc_stack = {.ss_sp = stack, .ss_flags = 0, .ss_size = kStackBytes};
  makecontext(&thread.context, &Enter, 0);
  live_.push_back(&thread);
  return thread.id;
}

bool Scheduler::HasEnded(int thread) const {
  const Thread& found = *threads_[static_cast<std::size_t>(thread - 1)];
  return found.has_returned || found.process->is_dead;
}

void Scheduler::At(TimePoint time, std::function<void()> event) {
  events_.emplace(time, std::move(event));
}

void Scheduler::Wake(WaitKey key) {
  for (Thread* const thread : live_) {
    if (thread->awaited != key) continue;
    thread->awaited.reset();
    thread->runnable_at = now_;
  }
}

int Scheduler::thread() const { return current_->id; }

Process& Scheduler::process() const { return *current_->process; }

bool Scheduler::Wait(WaitKey key, TimePoint deadline) {
  EnterKernel();
  now_ += kPreemptCost;
  current_->awaited = key;
  current_->runnable_at = deadline;
  Leave();
  return !std::exchange(current_->awaited, std::nullopt);
}

void Scheduler::Sleep(Duration duration) { Wait(KeyOf(nullptr), now_ + duration); }

void Scheduler::Join(int thread) {
  const Thread* const other = threads_[static_cast<std::size_t>(thread - 1)].get();
  while (!HasEnded(thread)) Wait(KeyOf(other), TimePoint::max());
}

void Scheduler::AtThreadExit(std::function<void()> destructor) {
  current_->destructors.push_back(std::move(destructor));
}

// An occasional long delay lets the other threads get several steps ahead.
void Scheduler::Preempt() {
  now_ += kPreemptCost;
  if (current_->preemption_locks > 0 || !random_.OneIn(preemption_period_)) return;
  const bool is_delayed = random_.OneIn(16);
  current_->runnable_at = now_ + (is_delayed ? RandomDuration({}, kMaxPreemptDelay) : Duration());
  Leave();
}

void Scheduler::SetPreemptible(bool is_preemptible) {
  current_->preemption_locks += is_preemptible ? -1 : 1;
}

void Scheduler::Trace(std::string_view text) const {
  const std::string name = current_ == nullptr ? "scheduler" : process().name;
  std::fputs(fmt::format("{:11.6f} s  {}: {}\n", Seconds(now_ - kStart), name, text).c_str(),
             stderr);
}

void Scheduler::Fail(std::string_view message) const {
  Trace(fmt::format("FAILURE: {}", message));
  _exit(1);
}

}  // namespace hora::sim
