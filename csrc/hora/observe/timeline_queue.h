// The queue of trace events between the engine's threads and the timeline's writer thread.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/tensor/op_kind.h"

namespace hora {

enum class TracePoint : std::uint8_t { kSubmit, kAgreed, kBatchBegin, kBatchEnd, kComplete };

// The operation's name and error message are stored consecutively in TraceBatch::text.
struct TraceEvent {
  TracePoint point = TracePoint::kSubmit;
  OpKind op = OpKind::kAllreduce;
  std::int32_t process_set = 0;
  bool bulk = false;  // kBatchBegin, kBatchEnd
  TimePoint time;
  std::uint64_t bytes = 0;
  std::uint32_t members = 0;  // kBatchBegin
  std::uint32_t name_size = 0;
  std::uint32_t error_size = 0;  // 0: success
};

struct TraceBatch {
  std::vector<TraceEvent> events;  // in time order
  std::string text;
  std::uint64_t dropped = 0;  // events dropped since the last batch

  void Clear();
};

// A bounded, double-buffered queue. Any thread may Push, which holds a lock briefly and does not
// allocate once both buffers have grown. Only the timeline calls Open, Close and Take.
class TraceQueue {
 public:
  static constexpr std::size_t kMaxEvents = 1 << 16;
  static constexpr std::size_t kMaxText = 4 << 20;

  void Open();
  void Close();  // Take returns false once the queue is drained

  // Timestamps and enqueues the event. Does nothing if the queue is closed.
  void Push(TraceEvent event, std::string_view name, std::string_view error, const Clock& clock);

  // Waits until `timeout` expires or the queue is half full or closed, then swaps the contents into
  // the empty `batch`. Push signals only at half full, so it normally makes no system call.
  bool Take(TraceBatch& batch, Duration timeout);

 private:
  Mutex mutex_;
  std::condition_variable half_full_or_closed_;
  bool open_ HORA_GUARDED_BY(mutex_) = false;
  TraceBatch batch_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
