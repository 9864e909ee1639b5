// A mutex and a scoped lock for clang's thread safety analysis, which `make check-locks` runs:
//
//   void AddLocked(Entry entry) HORA_REQUIRES(mutex_);
//   Mutex mutex_;
//   std::deque<Entry> entries_ HORA_GUARDED_BY(mutex_);
//
// The analysis skips constructors and destructors. It treats a lambda as a separate function, so
// the predicate of a condition variable needs HORA_REQUIRES too.
#pragma once

#include <mutex>

#if defined(__clang__)
#define HORA_THREAD_ANNOTATION(attribute) __attribute__((attribute))
#else
#define HORA_THREAD_ANNOTATION(attribute)
#endif

#define HORA_GUARDED_BY(mutex) HORA_THREAD_ANNOTATION(guarded_by(mutex))
#define HORA_REQUIRES(...) HORA_THREAD_ANNOTATION(requires_capability(__VA_ARGS__))
#define HORA_EXCLUDES(...) HORA_THREAD_ANNOTATION(locks_excluded(__VA_ARGS__))
#define HORA_ACQUIRE(...) HORA_THREAD_ANNOTATION(acquire_capability(__VA_ARGS__))
#define HORA_TRY_ACQUIRE(...) HORA_THREAD_ANNOTATION(try_acquire_capability(__VA_ARGS__))
#define HORA_RELEASE(...) HORA_THREAD_ANNOTATION(release_capability(__VA_ARGS__))
#define HORA_RETURNS_MUTEX(mutex) HORA_THREAD_ANNOTATION(lock_returned(mutex))
#define HORA_SCOPED_LOCK HORA_THREAD_ANNOTATION(scoped_lockable)
#define HORA_NO_THREAD_SAFETY_ANALYSIS HORA_THREAD_ANNOTATION(no_thread_safety_analysis)

namespace hora {

// Adds the annotations that libstdc++ lacks.
class HORA_THREAD_ANNOTATION(capability("mutex")) Mutex : public std::mutex {
 public:
  void lock() HORA_ACQUIRE() HORA_NO_THREAD_SAFETY_ANALYSIS { mutex::lock(); }
  bool try_lock() HORA_TRY_ACQUIRE(true) { return mutex::try_lock(); }
  void unlock() HORA_RELEASE() HORA_NO_THREAD_SAFETY_ANALYSIS { mutex::unlock(); }
};

// Works with std::condition_variable. To lock without waiting, adopt a successful Mutex::try_lock.
class HORA_SCOPED_LOCK MutexLock : public std::unique_lock<std::mutex> {
 public:
  explicit MutexLock(Mutex& mutex) HORA_ACQUIRE(mutex) : unique_lock(mutex) {}
  MutexLock(Mutex& mutex, std::adopt_lock_t tag) HORA_REQUIRES(mutex) : unique_lock(mutex, tag) {}
  MutexLock(Mutex& mutex, std::defer_lock_t tag) HORA_EXCLUDES(mutex) : unique_lock(mutex, tag) {}
  ~MutexLock() HORA_RELEASE() {}

  void lock() HORA_ACQUIRE() { unique_lock::lock(); }
  void unlock() HORA_RELEASE() { unique_lock::unlock(); }
};

}  // namespace hora
