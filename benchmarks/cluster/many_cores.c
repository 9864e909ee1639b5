// Preloaded into ranks to emulate hosts with many slow cores on a machine with few fast ones.
//
// The process sees EMULATED_CORES cores. After SlowDown(n), a thread that has used t of CPU time
// reserves an emulated core for n * t, and sleeps until that reservation ends. An emulated core
// therefore needs 1 / n of a real one.
//
// A thread is charged before each call through which it can affect or await another thread, so it
// sleeps with the locks under which it did the work. A loop that polls or reads the clock is slowed
// while it runs, and thus makes no more iterations than on a real core.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum {
  kMaxCores = 256,
  kMaxThreads = 1024,  // further threads share the last ThreadTime
  // Threads are charged in whole quanta of CPU time, and keep the remainder. A section that is
  // shorter than a quantum then ends with a sleep in proportion to its length, so that a lock is
  // held for the right time on average. Smaller quanta would cost more real CPU time.
  kQuantumNs = 25000,
  kYieldNs = 100000,
  kNsPerSecond = 1000000000,
};

// The CPU time for which a thread was charged. It remains after the thread has exited.
typedef struct {
  char name[16];  // empty for the main thread
  _Atomic int64_t charged_ns;
} ThreadTime;

typedef struct {
  int epoch;              // the other fields are stale unless this equals the global epoch
  ThreadTime* time;
  bool is_main_thread;
  int64_t cpu_ns;         // the thread's CPU clock up to which its work is counted
  int64_t uncharged_ns;   // counted work, which is less than a quantum
  int64_t next_check_ns;  // the earliest time at which the work can reach a quantum
  int64_t late_ns;        // how long the last sleep lasted beyond its reservation
} Account;

static _Thread_local Account account __attribute__((tls_model("initial-exec")));
static atomic_int slowdown = 1;
static atomic_int epoch;  // counts the calls of SlowDown
static atomic_int core_count;
static _Atomic int64_t wall_clock_cost_ns;
static _Atomic int64_t cpu_clock_cost_ns;
static _Atomic int64_t reserved_until_ns[kMaxCores];
static ThreadTime thread_times[kMaxThreads];
static atomic_int thread_count;

// Returns the function that this library replaces. Before glibc 2.36, dlsym alone would return the
// obsolete version of the condition variables.
static void* FindNext(const char* name) {
  void* const function = dlvsym(RTLD_NEXT, name, "GLIBC_2.3.2");
  return function ? function : dlsym(RTLD_NEXT, name);
}

#define NEXT(name)                     \
  ({                                   \
    static void* _Atomic next;         \
    if (!next) next = FindNext(#name); \
    (__typeof__(name)*)next;           \
  })

// Returns 0 if the process sees the real cores.
static int EmulatedCores(void) {
  const char* const value = getenv("EMULATED_CORES");
  const int cores = value ? atoi(value) : 0;
  return cores < kMaxCores ? cores : kMaxCores;
}

static int64_t Read(clockid_t clock) {
  struct timespec time;
  NEXT(clock_gettime)(clock, &time);
  return time.tv_sec * (int64_t)kNsPerSecond + time.tv_nsec;
}

// Returns the time of one Read. The fastest of several batches was not interrupted.
static int64_t MeasureReadCost(clockid_t clock) {
  enum { kBatches = 20, kReads = 50 };
  int64_t fastest = INT64_MAX;
  for (int batch = 0; batch < kBatches; ++batch) {
    const int64_t start = Read(CLOCK_MONOTONIC);
    for (int count = 0; count < kReads; ++count) Read(clock);
    const int64_t duration = Read(CLOCK_MONOTONIC) - start;
    if (duration < fastest) fastest = duration;
  }
  return fastest / kReads;
}

// Reserves the core that is free first, from `start_ns` at the earliest. Returns the end.
static int64_t ReserveCore(int64_t start_ns, int64_t duration_ns) {
  for (;;) {
    int first = 0;
    for (int core = 1; core < core_count; ++core) {
      if (reserved_until_ns[core] < reserved_until_ns[first]) first = core;
    }
    int64_t free_ns = reserved_until_ns[first];
    const int64_t end_ns = (free_ns > start_ns ? free_ns : start_ns) + duration_ns;
    if (atomic_compare_exchange_strong(&reserved_until_ns[first], &free_ns, end_ns)) return end_ns;
  }
}

// Sleeps without counting the CPU time of the sleep as work. Returns the time afterward.
static int64_t SleepUntil(int64_t end_ns) {
  const struct timespec end = {end_ns / kNsPerSecond, end_ns % kNsPerSecond};
  while (NEXT(clock_nanosleep)(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) continue;
  account.cpu_ns = Read(CLOCK_THREAD_CPUTIME_ID);
  return Read(CLOCK_MONOTONIC);
}

// Counts the thread's work since the last call, and sleeps for its whole quanta.
static void Charge(void) {
  const int saved_errno = errno;
  const int64_t cpu_ns = Read(CLOCK_THREAD_CPUTIME_ID);
  if (account.epoch != epoch) {
    prctl(PR_SET_TIMERSLACK, 1);
    const int index = thread_count++;
    account = (Account){.epoch = epoch,
                        .time = &thread_times[index < kMaxThreads ? index : kMaxThreads - 1],
                        .is_main_thread = gettid() == getpid(),
                        .cpu_ns = cpu_ns};
  }
  const int64_t work_ns = cpu_ns - account.cpu_ns - cpu_clock_cost_ns - wall_clock_cost_ns;
  if (work_ns > 0) account.uncharged_ns += work_ns;
  account.cpu_ns = cpu_ns;
  int64_t now_ns = Read(CLOCK_MONOTONIC);
  const int64_t due_ns = account.uncharged_ns / kQuantumNs * kQuantumNs;
  if (due_ns > 0) {
    account.uncharged_ns -= due_ns;
    // A new thread may get its name from another thread, so the name is read as late as possible.
    if (!account.is_main_thread) prctl(PR_GET_NAME, account.time->name);
    account.time->charged_ns += due_ns;
    const int64_t end_ns = ReserveCore(now_ns - due_ns - account.late_ns, due_ns * slowdown);
    if (end_ns > now_ns) now_ns = SleepUntil(end_ns);
    account.late_ns = now_ns - end_ns;
  }
  account.next_check_ns = now_ns + kQuantumNs - account.uncharged_ns;
  errno = saved_errno;
}

// Reading the CPU clock is a system call, which most calls can omit.
static void ChargeIfDue(void) {
  if (slowdown == 1) return;
  account.cpu_ns += wall_clock_cost_ns;
  if (Read(CLOCK_MONOTONIC) >= account.next_check_ns) Charge();
}

// Slows all threads down by `factor` until RestoreSpeed.
void SlowDown(int factor) {
  if (cpu_clock_cost_ns == 0) {
    wall_clock_cost_ns = MeasureReadCost(CLOCK_MONOTONIC);
    cpu_clock_cost_ns = MeasureReadCost(CLOCK_THREAD_CPUTIME_ID);
  }
  core_count = EmulatedCores();
  memset(thread_times, 0, sizeof(thread_times));
  thread_count = 0;
  ++epoch;
  slowdown = factor;
}

// Ends the slowdown. Points `times` to the threads that ran during it, and returns their count.
int RestoreSpeed(const ThreadTime** times) {
  slowdown = 1;
  *times = thread_times;
  return thread_count < kMaxThreads ? thread_count : kMaxThreads;
}

#define CHARGE_BEFORE(type, name, parameters, ...) \
  type name parameters {                           \
    ChargeIfDue();                                 \
    return NEXT(name)(__VA_ARGS__);                \
  }

// The caller may publish the result through an atomic variable, which this library cannot see.
#define CHARGE_AROUND(type, name, parameters, ...) \
  type name parameters {                           \
    ChargeIfDue();                                 \
    const type result = NEXT(name)(__VA_ARGS__);   \
    ChargeIfDue();                                 \
    return result;                                 \
  }

typedef const struct timespec* Time;

CHARGE_BEFORE(int, pthread_mutex_lock, (pthread_mutex_t* m), m)
CHARGE_BEFORE(int, pthread_mutex_trylock, (pthread_mutex_t* m), m)
CHARGE_BEFORE(int, pthread_mutex_unlock, (pthread_mutex_t* m), m)
CHARGE_BEFORE(int, pthread_rwlock_rdlock, (pthread_rwlock_t* l), l)
CHARGE_BEFORE(int, pthread_rwlock_wrlock, (pthread_rwlock_t* l), l)
CHARGE_BEFORE(int, pthread_rwlock_unlock, (pthread_rwlock_t* l), l)
CHARGE_BEFORE(int, pthread_cond_signal, (pthread_cond_t* c), c)
CHARGE_BEFORE(int, pthread_cond_broadcast, (pthread_cond_t* c), c)
CHARGE_BEFORE(int, pthread_cond_wait, (pthread_cond_t* c, pthread_mutex_t* m), c, m)
CHARGE_BEFORE(int, pthread_cond_timedwait, (pthread_cond_t* c, pthread_mutex_t* m, Time t), c, m,
              t)
CHARGE_BEFORE(int, pthread_cond_clockwait,
              (pthread_cond_t* c, pthread_mutex_t* m, clockid_t id, Time t), c, m, id, t)
CHARGE_BEFORE(int, sem_post, (sem_t* s), s)
CHARGE_BEFORE(int, sem_wait, (sem_t* s), s)
CHARGE_BEFORE(int, eventfd_write, (int fd, eventfd_t value), fd, value)
CHARGE_BEFORE(int, epoll_ctl, (int fd, int op, int target, struct epoll_event* e), fd, op, target,
              e)
CHARGE_BEFORE(int, clock_gettime, (clockid_t id, struct timespec* t), id, t)
CHARGE_BEFORE(int, nanosleep, (Time t, struct timespec* left), t, left)
CHARGE_BEFORE(int, clock_nanosleep, (clockid_t id, int flags, Time t, struct timespec* left), id,
              flags, t, left)
CHARGE_AROUND(int, poll, (struct pollfd* fds, nfds_t n, int ms), fds, n, ms)
CHARGE_AROUND(int, ppoll, (struct pollfd* fds, nfds_t n, Time t, const sigset_t* s), fds, n, t, s)
CHARGE_AROUND(int, epoll_wait, (int fd, struct epoll_event* e, int n, int ms), fd, e, n, ms)
CHARGE_AROUND(ssize_t, read, (int fd, void* data, size_t n), fd, data, n)
CHARGE_AROUND(ssize_t, write, (int fd, const void* data, size_t n), fd, data, n)
CHARGE_AROUND(ssize_t, readv, (int fd, const struct iovec* v, int n), fd, v, n)
CHARGE_AROUND(ssize_t, writev, (int fd, const struct iovec* v, int n), fd, v, n)
CHARGE_AROUND(ssize_t, recv, (int fd, void* data, size_t n, int flags), fd, data, n, flags)
CHARGE_AROUND(ssize_t, send, (int fd, const void* data, size_t n, int flags), fd, data, n, flags)
CHARGE_AROUND(ssize_t, recvmsg, (int fd, struct msghdr* m, int flags), fd, m, flags)
CHARGE_AROUND(ssize_t, sendmsg, (int fd, const struct msghdr* m, int flags), fd, m, flags)

// Programs wait on a futex, and wake its waiters, through this function.
long syscall(long number, ...) {
  long values[6];
  va_list arguments;
  va_start(arguments, number);
  for (int index = 0; index < 6; ++index) values[index] = va_arg(arguments, long);
  va_end(arguments);
  ChargeIfDue();
  const long result =
      NEXT(syscall)(number, values[0], values[1], values[2], values[3], values[4], values[5]);
  ChargeIfDue();
  return result;
}

// A thread that yields leaves its emulated core to the other threads.
int sched_yield(void) {
  if (slowdown == 1) return NEXT(sched_yield)();
  Charge();
  SleepUntil(Read(CLOCK_MONOTONIC) + kYieldNs);
  return 0;
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t* set) {
  const int cores = EmulatedCores();
  if (cores == 0) return NEXT(sched_getaffinity)(pid, size, set);
  CPU_ZERO_S(size, set);
  for (int core = 0; core < cores; ++core) CPU_SET_S(core, size, set);
  return 0;
}

int sched_setaffinity(pid_t pid, size_t size, const cpu_set_t* set) {
  return EmulatedCores() ? 0 : NEXT(sched_setaffinity)(pid, size, set);
}

long sysconf(int name) {
  const int cores = name == _SC_NPROCESSORS_ONLN ? EmulatedCores() : 0;
  return cores ? cores : NEXT(sysconf)(name);
}
