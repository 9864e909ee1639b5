#include "hora/observe/timeline.h"

#include <fcntl.h>

#include <cerrno>
#include <chrono>
#include <cstring>
#include <system_error>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/service_thread.h"
#include "hora/base/unique_fd.h"
#include "hora/base/write_all.h"
#include "hora/observe/timeline_format.h"

namespace hora {
namespace {

constexpr Duration kFlushInterval = std::chrono::milliseconds(20);

WallClockAnchor AnchorNow(const Clock& clock) {
  using std::chrono::system_clock;
  const auto wall = system_clock::now().time_since_epoch();
  return {.moment = clock.Now(),
          .since_epoch_ns = std::chrono::duration_cast<std::chrono::nanoseconds>(wall).count()};
}

}  // namespace

struct Timeline::File {
  std::string path;
  UniqueFd descriptor;
  TimelineFormat format;
  Status status;  // the first write error

  void Write(std::string_view text) {
    if (!status.ok() || WriteAll(descriptor.get(), std::as_bytes(std::span(text)))) return;
    status = Error(StatusCode::kResource, "the timeline '{}' is incomplete: write: {}", path,
                   std::strerror(errno));
  }
};

Timeline::Timeline(int rank, const Clock& clock) : rank_(rank), clock_(clock) {}

Timeline::~Timeline() {
  if (on()) static_cast<void>(Stop());
}

Status Timeline::Start(const std::string& path, bool mark_cycles) {
  const MutexLock lock(control_mutex_);
  const Status completed = FinishFile();  // first, because `path` may be the same file
  UniqueFd descriptor(open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644));
  if (!descriptor.valid()) {
    return Error(StatusCode::kResource, "the timeline '{}' cannot be written: {}", path,
                 std::strerror(errno));
  }
  file_ =
      std::make_unique<File>(path, std::move(descriptor),
                             TimelineFormat(rank_, mark_cycles, AnchorNow(clock_)), Status::Ok());
  queue_.Open();
  try {
    writer_ = StartServiceThread("hora-timeline", [this, file = file_.get()] { Write(*file); });
  } catch (const std::system_error& failure) {
    queue_.Close();
    file_ = nullptr;
    return Error(StatusCode::kResource, "the timeline '{}' cannot start its writer thread: {}",
                 path, failure.what());
  }
  on_.store(true, std::memory_order_relaxed);
  return completed;
}

Status Timeline::Stop() {
  const MutexLock lock(control_mutex_);
  if (file_ == nullptr) {
    return Error(StatusCode::kInvalidArgument, "no timeline is being written; start one first");
  }
  return FinishFile();
}

Status Timeline::FinishFile() {
  if (file_ == nullptr) return Status::Ok();
  on_.store(false, std::memory_order_relaxed);
  queue_.Close();
  writer_.join();
  return std::exchange(file_, nullptr)->status;
}

void Timeline::Write(File& file) {
  std::string text;
  TraceBatch batch;
  file.format.Begin(text);
  file.Write(text);
  bool more = true;
  while (more) {
    text.clear();
    batch.Clear();
    more = queue_.Take(batch, kFlushInterval);
    file.format.Append(batch, text);
    file.Write(text);
  }
  text.clear();
  file.format.End(text);
  file.Write(text);
}

void Timeline::Record(TraceEvent event, const OpLabel& label, std::string_view error) {
  event.op = label.kind;
  event.process_set = label.process_set;
  event.bulk = label.bulk;
  queue_.Push(event, label.name, error, clock_);
}

void Timeline::OnSubmit(const OpLabel& label, std::uint64_t bytes) {
  if (on()) Record({.point = TracePoint::kSubmit, .bytes = bytes}, label);
}

void Timeline::OnAgreed(const OpLabel& label) {
  if (on()) Record({.point = TracePoint::kAgreed}, label);
}

void Timeline::OnBatchBegin(const OpLabel& label, std::size_t members, std::uint64_t bytes) {
  if (!on()) return;
  const auto count = static_cast<std::uint32_t>(members);
  Record({.point = TracePoint::kBatchBegin, .bytes = bytes, .members = count}, label);
}

void Timeline::OnBatchEnd(const OpLabel& label, const Status& status) {
  if (on()) Record({.point = TracePoint::kBatchEnd}, label, status.message());
}

void Timeline::OnComplete(const OpLabel& label, const Status& status) {
  if (on()) Record({.point = TracePoint::kComplete}, label, status.message());
}

}  // namespace hora
