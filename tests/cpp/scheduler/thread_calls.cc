// Routes clocks, threads, locks, futexes and random numbers of simulated threads to the Scheduler.
// Other threads reach the original functions.
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <thread>

#include "scheduler/scheduler.h"
#include "scheduler/wrap.h"

namespace hora::sim {
namespace {

struct FileMapping {
  std::size_t bytes = 0;
  WaitKey first;
};

std::map<std::uintptr_t, FileMapping> file_mappings;  // by address

// Processes map shared memory at different addresses, so its keys are positions in the file.
WaitKey SharedKeyOf(const void* pointer) {
  const auto address = reinterpret_cast<std::uintptr_t>(pointer);
  const auto next = file_mappings.upper_bound(address);
  if (next == file_mappings.begin()) return KeyOf(pointer);
  const auto& [begin, mapping] = *std::prev(next);
  if (address - begin >= mapping.bytes) return KeyOf(pointer);
  return {mapping.first.first, mapping.first.second + (address - begin)};
}

Duration DurationOf(const timespec& time) {
  return std::chrono::seconds(time.tv_sec) + Duration(time.tv_nsec);
}

long Futex(Scheduler& scheduler, const std::uint32_t* word, int operation, std::uint32_t expected,
           const timespec* timeout) {
  scheduler.Preempt();
  scheduler.EnterKernel();
  if (operation == FUTEX_WAKE) {
    scheduler.Wake(SharedKeyOf(word));
    return 0;
  }
  scheduler.Expect(operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET,
                   "futex operation {} is not simulated", operation);
  const bool sleeps = *word == expected;
  const TimePoint origin = operation == FUTEX_WAIT ? scheduler.now() : TimePoint();
  const TimePoint deadline = timeout ? origin + DurationOf(*timeout) : TimePoint::max();
  if (sleeps && scheduler.Wait(SharedKeyOf(word), deadline)) return 0;
  errno = sleeps ? ETIMEDOUT : EAGAIN;
  return -1;
}

// The lock word holds the id of the owner. All mutexes are robust.
int TryLock(Scheduler& scheduler, pthread_mutex_t* mutex) {
  int& owner = mutex->__data.__lock;
  if (owner != 0 && !scheduler.HasEnded(owner)) return EBUSY;
  return std::exchange(owner, scheduler.thread()) == 0 ? 0 : EOWNERDEAD;
}

int Lock(Scheduler& scheduler, pthread_mutex_t* mutex) {
  for (;;) {
    if (const int result = TryLock(scheduler, mutex); result != EBUSY) return result;
    scheduler.Wait(SharedKeyOf(mutex), TimePoint::max());
  }
}

void Unlock(Scheduler& scheduler, pthread_mutex_t* mutex) {
  mutex->__data.__lock = 0;
  scheduler.Wake(SharedKeyOf(mutex));
}

// The layout of std::thread::_State, which is private in some versions of libstdc++.
struct ThreadBody {
  virtual ~ThreadBody() = default;
  virtual void Run() = 0;
};

}  // namespace

// Clocks and sleeping.

// std::chrono::steady_clock::now
HORA_WRAP(_ZNSt6chrono3_V212steady_clock3nowEv, Duration::rep) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real__ZNSt6chrono3_V212steady_clock3nowEv();
  scheduler->Preempt();
  return scheduler->now().time_since_epoch().count();
}

HORA_WRAP(clock_gettime, int, clockid_t clock, timespec* time) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_clock_gettime(clock, time);
  const Duration::rep now = scheduler->now().time_since_epoch().count();
  *time = {.tv_sec = now / 1'000'000'000, .tv_nsec = now % 1'000'000'000};
  return 0;
}

HORA_WRAP(nanosleep, int, const timespec* duration, timespec* left) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_nanosleep(duration, left);
  scheduler->Sleep(DurationOf(*duration));
  return 0;
}

HORA_WRAP(clock_nanosleep, int, clockid_t clock, int flags, const timespec* time, timespec* left) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_clock_nanosleep(clock, flags, time, left);
  const TimePoint origin = flags == TIMER_ABSTIME ? TimePoint() : scheduler->now();
  scheduler->Sleep(origin + DurationOf(*time) - scheduler->now());
  return 0;
}

HORA_WRAP(sched_yield, int) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_sched_yield();
  scheduler->Sleep(scheduler->RandomDuration({}, std::chrono::microseconds(200)));
  return 0;
}

// Threads. A std::thread consists of its pthread_t, which holds the id of the simulated thread.

// std::thread::_M_start_thread
HORA_WRAP(_ZNSt6thread15_M_start_threadESt10unique_ptrINS_6_StateESt14default_deleteIS1_EEPFvvE,
          void, pthread_t* thread, std::unique_ptr<ThreadBody> body, void (*)()) {
  Scheduler& scheduler = *Scheduler::Current();  // the real process starts no threads
  *thread = static_cast<pthread_t>(scheduler.Spawn(
      scheduler.process(), [owned = std::shared_ptr(std::move(body))] { owned->Run(); }));
}

// std::thread::join
HORA_WRAP(_ZNSt6thread4joinEv, void, pthread_t* thread) {
  Scheduler::Current()->Join(static_cast<int>(*thread));
  *thread = 0;
}

// std::thread::detach
HORA_WRAP(_ZNSt6thread6detachEv, void, pthread_t* thread) { *thread = 0; }

HORA_WRAP(pthread_self, pthread_t) {
  Scheduler* const scheduler = Scheduler::Current();
  return scheduler == nullptr ? __real_pthread_self() : static_cast<pthread_t>(scheduler->thread());
}

HORA_WRAP(pthread_setname_np, int, pthread_t, const char*) { return 0; }

HORA_WRAP(__cxa_thread_atexit, int, void (*destroy)(void*), void* object, void* library) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real___cxa_thread_atexit(destroy, object, library);
  scheduler->AtThreadExit([=] { destroy(object); });
  return 0;
}

// A second thread that reached a static variable during its initialization would block all threads.
HORA_WRAP(__cxa_guard_acquire, int, void* guard) {
  const int initializes = __real___cxa_guard_acquire(guard);
  if (initializes != 0 && Scheduler::Current()) Scheduler::Current()->SetPreemptible(false);
  return initializes;
}

HORA_WRAP(__cxa_guard_release, void, void* guard) {
  __real___cxa_guard_release(guard);
  if (Scheduler::Current()) Scheduler::Current()->SetPreemptible(true);
}

// Mutexes, condition variables and futexes.

HORA_WRAP(pthread_mutex_lock, int, pthread_mutex_t* mutex) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_pthread_mutex_lock(mutex);
  scheduler->Preempt();
  return Lock(*scheduler, mutex);
}

HORA_WRAP(pthread_mutex_trylock, int, pthread_mutex_t* mutex) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_pthread_mutex_trylock(mutex);
  scheduler->Preempt();
  return TryLock(*scheduler, mutex);
}

HORA_WRAP(pthread_mutex_unlock, int, pthread_mutex_t* mutex) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_pthread_mutex_unlock(mutex);
  Unlock(*scheduler, mutex);
  scheduler->Preempt();
  return 0;
}

HORA_WRAP(pthread_cond_clockwait, int, void* condition, pthread_mutex_t* mutex, clockid_t,
          const timespec* deadline) {
  Scheduler& scheduler = *Scheduler::Current();
  Unlock(scheduler, mutex);
  const bool is_woken = scheduler.Wait(KeyOf(condition), TimePoint(DurationOf(*deadline)));
  Lock(scheduler, mutex);
  return is_woken ? 0 : ETIMEDOUT;
}

// std::condition_variable::notify_all
HORA_WRAP(_ZNSt18condition_variable10notify_allEv, void, void* condition) {
  if (Scheduler::Current()) Scheduler::Current()->Wake(KeyOf(condition));
}

// std::condition_variable::notify_one. The other waiters get a spurious wakeup.
HORA_WRAP(_ZNSt18condition_variable10notify_oneEv, void, void* condition) {
  if (Scheduler::Current()) Scheduler::Current()->Wake(KeyOf(condition));
}

// The ABIs of x86-64 and aarch64 pass variadic integers like named ones.
HORA_WRAP(syscall, long, long number, long a, long b, long c, long d, long e, long f) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_syscall(number, a, b, c, d, e, f);
  if (number == SYS_futex) {
    return Futex(*scheduler, reinterpret_cast<const std::uint32_t*>(a),
                 static_cast<int>(b) & FUTEX_CMD_MASK, static_cast<std::uint32_t>(c),
                 reinterpret_cast<const timespec*>(d));
  }
  errno = ENOSYS;
  return -1;
}

HORA_WRAP(mmap, void*, void* hint, std::size_t bytes, int protection, int flags, int fd,
          off_t offset) {
  void* const start = __real_mmap(hint, bytes, protection, flags, fd, offset);
  struct stat file {};
  if (start != MAP_FAILED && (flags & MAP_SHARED) != 0 && fstat(fd, &file) == 0) {
    file_mappings[reinterpret_cast<std::uintptr_t>(start)] = {bytes, {file.st_ino, offset}};
  }
  return start;
}

HORA_WRAP(munmap, int, void* start, std::size_t bytes) {
  file_mappings.erase(reinterpret_cast<std::uintptr_t>(start));
  return __real_munmap(start, bytes);
}

// Properties of the machine and the process, which must not depend on the real ones.

HORA_WRAP(getrandom, ssize_t, unsigned char* into, std::size_t bytes, unsigned flags) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler == nullptr) return __real_getrandom(into, bytes, flags);
  for (std::size_t i = 0; i < bytes; ++i) {
    into[i] = static_cast<unsigned char>(scheduler->random().Next());
  }
  return static_cast<ssize_t>(bytes);
}

HORA_WRAP(getpid, pid_t) {
  return Scheduler::Current() ? Scheduler::Current()->process().pid : __real_getpid();
}

HORA_WRAP(sysconf, long, int name) {
  const bool is_simulated = Scheduler::Current() && name == _SC_NPROCESSORS_ONLN;
  return is_simulated ? Scheduler::Current()->cores() : __real_sysconf(name);
}

HORA_WRAP(sched_getaffinity, int, pid_t, std::size_t bytes, cpu_set_t* cores) {
  CPU_ZERO_S(bytes, cores);
  for (int core = 0; core < Scheduler::Current()->cores(); ++core) CPU_SET_S(core, bytes, cores);
  return 0;
}

HORA_WRAP(sched_setaffinity, int, pid_t, std::size_t, const cpu_set_t*) { return 0; }

HORA_WRAP(sched_getcpu, int) {
  return Scheduler::Current()->process().pid % Scheduler::Current()->cores();
}

// Hides the statistics of the real scheduler.
HORA_WRAP(open, int, const char* path, int flags, mode_t mode) {
  if (!Scheduler::Current() || !std::string_view(path).starts_with("/proc/")) {
    return __real_open(path, flags, mode);
  }
  errno = ENOENT;
  return -1;
}

}  // namespace hora::sim
