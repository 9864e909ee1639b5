// The sequence numbers and generated names of the collectives of a torch.distributed group.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <map>
#include <string>
#include <string_view>

#include "hora/base/mutex.h"
#include "hora/base/status.h"

namespace hora {

// The n-th call has the same name on every rank, whatever its kind, so ranks that make different
// calls get a mismatch error at once. Names repeat, which lets calls hit the response cache.
// TensorQueue defers a call whose name is in use. Describe is thread-safe; the caller serializes
// the other methods. Never blocks.
class CallSequence {
 public:
  // A multiple of most short loop lengths, so that a call in a loop reuses the same names.
  static constexpr std::uint64_t kNames = 480;

  CallSequence() = default;
  // `last_named` is TensorQueue::last_named_call, and must outlive this object.
  explicit CallSequence(const std::atomic<std::uint64_t>& last_named) : last_named_(&last_named) {}

  static const std::string& NameOf(std::uint64_t number);

  // Returns the number of a new call, starting at 1. `call` must be a string literal.
  std::uint64_t Add(const char* call);
  // Removes a call that was not submitted, unless a later call has been added.
  void Cancel(std::uint64_t number);
  // Records that the names of all calls up to `number` are free.
  void Release(std::uint64_t number);
  std::uint64_t last() const { return last_.load(std::memory_order_relaxed); }

  // Replaces each generated name with text such as "all_reduce #17", or "collective #17" if this
  // rank has not made that call. A name stands for its first use from the call `first` on, which
  // must not be released. By default, that is the oldest call that may still have its name.
  std::string Describe(std::string_view text, std::uint64_t first = 0) const;
  Status Describe(const Status& status, std::uint64_t first = 0) const;

 private:
  const char* CallOf(std::uint64_t number) const;

  const std::atomic<std::uint64_t>* const last_named_ = nullptr;
  std::atomic<std::uint64_t> last_{0};
  std::atomic<std::uint64_t> released_{0};
  std::array<std::atomic<const char*>, kNames> calls_{};  // indexed by number % kNames
  mutable Mutex mutex_;
  // The unreleased calls whose element of calls_ a later call has taken, by number.
  std::map<std::uint64_t, const char*> displaced_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
