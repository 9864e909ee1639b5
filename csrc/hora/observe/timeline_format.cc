#include "hora/observe/timeline_format.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

std::string Upper(std::string_view text) {
  std::string upper(text);
  for (char& c : upper) c = c >= 'a' && c <= 'z' ? static_cast<char>(c - 'a' + 'A') : c;
  return upper;
}

std::string WithSetPrefix(const TraceEvent& event, std::string_view label) {
  if (event.process_set == 0) return std::string(label);
  return fmt::format("process set {}: {}", event.process_set, label);
}

// Returns a label such as "allreduce.grad.w". Generated names already start with the kind.
std::string TrackLabel(const TraceEvent& event, std::string_view name) {
  const std::string prefix = fmt::format("{}.", ToString(event.op));
  return WithSetPrefix(event, fmt::format("{}{}", name.starts_with(prefix) ? "" : prefix, name));
}

// Returns the length of the UTF-8 sequence at the start of `text`, or 0 if it is invalid.
std::size_t SequenceLength(std::string_view text) {
  const auto byte = [&](std::size_t i) { return static_cast<unsigned char>(text[i]); };
  const unsigned char lead = byte(0);
  const std::size_t length = lead < 0x80                   ? 1
                             : lead >= 0xC2 && lead < 0xE0 ? 2
                             : lead >= 0xE0 && lead < 0xF0 ? 3
                             : lead >= 0xF0 && lead < 0xF5 ? 4
                                                           : 0;
  if (length == 0 || length > text.size()) return 0;
  for (std::size_t i = 1; i < length; ++i) {
    if ((byte(i) & 0xC0) != 0x80) return 0;
  }
  // Reject overlong encodings, surrogates and code points above U+10FFFF.
  if (lead == 0xE0 && byte(1) < 0xA0) return 0;
  if (lead == 0xED && byte(1) > 0x9F) return 0;
  if (lead == 0xF0 && byte(1) < 0x90) return 0;
  if (lead == 0xF4 && byte(1) > 0x8F) return 0;
  return length;
}

}  // namespace

std::string JsonEscaped(std::string_view text) {
  std::string out;
  out.reserve(text.size());
  while (!text.empty()) {
    const std::size_t length = SequenceLength(text);
    const char first = text.front();
    if (length == 0) {
      out += "\xEF\xBF\xBD";
    } else if (first == '"' || first == '\\') {
      out += '\\';
      out += first;
    } else if (static_cast<unsigned char>(first) < 0x20) {
      fmt::format_to(std::back_inserter(out), "\\u{:04x}", static_cast<int>(first));
    } else {
      out += text.substr(0, length);
    }
    text.remove_prefix(std::max<std::size_t>(length, 1));
  }
  return out;
}

TimelineFormat::TimelineFormat(int rank, bool mark_cycles, WallClockAnchor anchor)
    : rank_(rank), mark_cycles_(mark_cycles), anchor_(anchor), last_(anchor.moment) {}

void TimelineFormat::Begin(std::string& out) {
  // Every later event starts with a comma, so that the file is well-formed up to its last line.
  fmt::format_to(std::back_inserter(out),
                 R"([
{{"name":"process_name","ph":"M","pid":{0},"args":{{"name":"rank {0}"}}}},
{{"name":"process_sort_index","ph":"M","pid":{0},"args":{{"sort_index":{0}}}}},
{{"name":"start_time_since_epoch_in_micros","ph":"M","pid":{0},"args":{{)"
                 R"("start_time_since_epoch_in_micros":{1}}}}})",
                 rank_, anchor_.since_epoch_ns / 1000);
}

void TimelineFormat::End(std::string& out) { out += "\n]\n"; }

void TimelineFormat::Append(const TraceBatch& batch, std::string& out) {
  std::string_view text = batch.text;
  for (const TraceEvent& event : batch.events) {
    const std::string_view name = text.substr(0, event.name_size);
    const std::string_view error = text.substr(event.name_size, event.error_size);
    text.remove_prefix(name.size() + error.size());
    last_ = event.time;
    Write(event, name, error, out);
  }
  if (batch.dropped > 0) {
    // A batch whose end was dropped would occupy its track forever.
    for (auto& [id, set] : sets_) {
      for (BulkTrack& each : set.bulk_batches) EndPhase(each.track, last_, "", out);
    }
    out += Head('i', fmt::format("{} events dropped", batch.dropped), 0, last_);
    fmt::format_to(std::back_inserter(out), R"(,"s":"p","args":{{"dropped":{}}}}})", batch.dropped);
  }
}

void TimelineFormat::Write(const TraceEvent& event, std::string_view name, std::string_view error,
                           std::string& out) {
  switch (event.point) {
    case TracePoint::kBatchBegin:
    case TracePoint::kBatchEnd:
      WriteBatch(event, SetOf(event, out), name, error, out);
      break;
    case TracePoint::kAgreed:
      if (mark_cycles_) WriteCycle(event, SetOf(event, out), out);
      WritePhase(event, TrackOf(event, name, out), error, out);
      break;
    case TracePoint::kSubmit:
    case TracePoint::kComplete:
      WritePhase(event, TrackOf(event, name, out), error, out);
      break;
  }
}

// The operations of one agreement are reported consecutively, before its first batch.
void TimelineFormat::WriteCycle(const TraceEvent& event, Set& set, std::string& out) {
  if (std::exchange(set.agreeing, true)) return;
  out += Head('i', "CYCLE_START", set.batches.id, event.time);
  out += R"(,"s":"p"})";
}

void TimelineFormat::WriteBatch(const TraceEvent& event, Set& set, std::string_view name,
                                std::string_view error, std::string& out) {
  set.agreeing = false;
  Track& batches = BatchesOf(event, set, name, out);
  EndPhase(batches, event.time, error, out);
  if (event.point == TracePoint::kBatchEnd) return;
  batches.phase = Phase::kRunning;
  out += Head('B', Upper(ToString(event.op)), batches.id, event.time);
  fmt::format_to(std::back_inserter(out),
                 R"(,"args":{{"members":{},"bytes":{},"process_set":{}}}}})", event.members,
                 event.bytes, event.process_set);
}

void TimelineFormat::WritePhase(const TraceEvent& event, Track& track, std::string_view error,
                                std::string& out) {
  EndPhase(track, event.time, error, out);
  if (event.point == TracePoint::kComplete) return;
  const bool negotiating = event.point == TracePoint::kSubmit;
  track.phase = negotiating ? Phase::kNegotiating : Phase::kRunning;
  if (negotiating) track.bytes = event.bytes;
  const std::string kind = Upper(ToString(event.op));
  out += Head('B', negotiating ? "NEGOTIATE_" + kind : kind, track.id, event.time);
  fmt::format_to(std::back_inserter(out), R"(,"args":{{"bytes":{},"process_set":{}}}}})",
                 track.bytes, event.process_set);
}

void TimelineFormat::EndPhase(Track& track, TimePoint time, std::string_view error,
                              std::string& out) const {
  if (std::exchange(track.phase, Phase::kNone) == Phase::kNone) return;
  const std::string args = error.empty() ? "" : fmt::format(R"("error":"{}")", JsonEscaped(error));
  out += Head('E', "", track.id, time);
  fmt::format_to(std::back_inserter(out), R"(,"args":{{{}}}}})", args);
}

TimelineFormat::Track& TimelineFormat::TrackOf(const TraceEvent& event, std::string_view name,
                                               std::string& out) {
  Track& track = tracks_[TrackKey(event.process_set, event.op, name)];
  if (track.id == 0) track = NewTrack(TrackLabel(event, name), out);
  return track;
}

TimelineFormat::Set& TimelineFormat::SetOf(const TraceEvent& event, std::string& out) {
  Set& set = sets_[event.process_set];
  if (set.batches.id == 0) set.batches = NewTrack(WithSetPrefix(event, "batches"), out);
  return set;
}

// Returns the track on which the event's batch has begun, or else a free one.
TimelineFormat::Track& TimelineFormat::BatchesOf(const TraceEvent& event, Set& set,
                                                 std::string_view name, std::string& out) {
  if (!event.bulk) return set.batches;
  std::vector<BulkTrack>& tracks = set.bulk_batches;
  const auto is_free = [](const BulkTrack& each) { return each.track.phase == Phase::kNone; };
  if (event.point == TracePoint::kBatchEnd) {
    for (BulkTrack& each : tracks) {
      if (!is_free(each) && each.first_member == name) return each.track;
    }
  }
  auto found = std::ranges::find_if(tracks, is_free);
  if (found == tracks.end()) {
    const std::string suffix = tracks.empty() ? "" : fmt::format(" {}", tracks.size() + 1);
    found = tracks.insert(found,
                          {.track = NewTrack(WithSetPrefix(event, "bulk batches" + suffix), out)});
  }
  found->first_member = name;
  return found->track;
}

TimelineFormat::Track TimelineFormat::NewTrack(std::string_view label, std::string& out) {
  const Track track{.id = ++next_track_};
  fmt::format_to(std::back_inserter(out),
                 ",\n"
                 R"({{"name":"thread_name","ph":"M","pid":{},"tid":{},"args":{{"name":"{}"}}}})",
                 rank_, track.id, JsonEscaped(label));
  return track;
}

std::string TimelineFormat::Head(char phase, std::string_view name, int track,
                                 TimePoint time) const {
  const std::int64_t ns =
      anchor_.since_epoch_ns +
      std::chrono::duration_cast<std::chrono::nanoseconds>(time - anchor_.moment).count();
  const std::string named = name.empty() ? "" : fmt::format(R"("name":"{}",)", name);
  return fmt::format(
      ",\n"
      R"({{{}"ph":"{}","pid":{},"tid":{},"ts":{}.{:03})",
      named, phase, rank_, track, ns / 1000, ns % 1000);
}

}  // namespace hora
