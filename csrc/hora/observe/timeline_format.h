// Formats trace events as Chrome trace JSON.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <tuple>
#include <vector>

#include "hora/base/clock.h"
#include "hora/observe/timeline_queue.h"

namespace hora {

// Relates the monotonic clock to the wall clock. Taken once per file, so timestamps never decrease.
struct WallClockAnchor {
  TimePoint moment;
  std::int64_t since_epoch_ns = 0;
};

// Each rank is a trace process, with one track per tensor for the phases of its operations, and one
// track per process set and lane for batches. Bulk batches that overlap get further tracks. Begin
// and end events stay balanced even if events are missing because the trace started late or the
// queue dropped some.
//
// Performs no I/O. Not thread-safe. Keeps every tensor name that it has seen.
class TimelineFormat {
 public:
  TimelineFormat(int rank, bool mark_cycles, WallClockAnchor anchor);

  void Begin(std::string& out);  // "[" and the process metadata
  void Append(const TraceBatch& batch, std::string& out);
  void End(std::string& out);  // "]", which makes the file strict JSON

 private:
  enum class Phase : std::uint8_t { kNone, kNegotiating, kRunning };
  struct Track {
    int id = 0;  // 0 until the track's first event
    Phase phase = Phase::kNone;
    std::uint64_t bytes = 0;
  };
  struct BulkTrack {
    Track track;
    std::string first_member;  // of the last batch
  };
  struct Set {
    Track batches;
    std::vector<BulkTrack> bulk_batches;
    bool agreeing = false;  // the last event was an operation of the current agreement
  };
  using TrackKey = std::tuple<std::int32_t, OpKind, std::string>;

  void Write(const TraceEvent& event, std::string_view name, std::string_view error,
             std::string& out);
  void WriteCycle(const TraceEvent& event, Set& set, std::string& out);
  void WriteBatch(const TraceEvent& event, Set& set, std::string_view name, std::string_view error,
                  std::string& out);
  void WritePhase(const TraceEvent& event, Track& track, std::string_view error, std::string& out);

  void EndPhase(Track& track, TimePoint time, std::string_view error, std::string& out) const;
  Track& TrackOf(const TraceEvent& event, std::string_view name, std::string& out);
  Set& SetOf(const TraceEvent& event, std::string& out);
  Track& BatchesOf(const TraceEvent& event, Set& set, std::string_view name, std::string& out);
  Track NewTrack(std::string_view label, std::string& out);
  std::string Head(char phase, std::string_view name, int track, TimePoint time) const;

  const int rank_;
  const bool mark_cycles_;
  const WallClockAnchor anchor_;
  TimePoint last_;
  int next_track_ = 0;
  std::map<TrackKey, Track> tracks_;
  std::map<std::int32_t, Set> sets_;
};

// Escapes `text` for use in a JSON string. Replaces invalid UTF-8 with U+FFFD.
std::string JsonEscaped(std::string_view text);

}  // namespace hora
