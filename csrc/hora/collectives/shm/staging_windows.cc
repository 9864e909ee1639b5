#include "hora/collectives/shm/staging_windows.h"

#include <algorithm>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/clock.h"
#include "hora/base/cpu_affinity.h"
#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/prefetch.h"
#include "hora/base/stop_detection.h"

namespace hora {
namespace {

// Default chunk sizes for one thread: with two ranks, and with more.
constexpr std::size_t kPairChunkBytes = 256u << 10;
constexpr std::size_t kSharedChunkBytes = 64u << 10;
// A call of at most this many large chunks uses chunks of half the size.
constexpr std::size_t kShortCallChunks = 4;

// Number of polls before a wait reads the clock.
constexpr int kSpinPolls = 64;
// A rank that never waits for its peers reads the clock once per this many steps.
constexpr std::uint64_t kStepsPerHandoffCheck = 64;

}  // namespace

bool StagingWindows::Peer::HasCopied(std::uint64_t count) {
  if (copied < count) copied = flags->copied.load();
  return copied >= count;
}

bool StagingWindows::Peer::HasReduced(std::uint64_t count) {
  if (reduced < count) reduced = flags->reduced.load();
  return reduced >= count;
}

bool StagingWindows::Peer::HasReleased(std::uint64_t count) {
  const std::uint64_t implied_by = count + kLookAhead + 1;
  if (copied >= implied_by || reduced >= count) return true;
  return HasCopied(implied_by) || HasReduced(count);
}

StagingWindows::StagingWindows(std::shared_ptr<Board> board, ShmLaneOptions options)
    : board_(std::move(board)),
      options_(std::move(options)),
      cores_(*board_, options_.rank, options_.lane),
      ranges_(options_.threads),
      preemptible_(static_cast<bool>(options_.preemption.requested)),
      window_bytes_(board_->window_bytes(options_.lane) / 64 * 64),
      peers_(static_cast<std::size_t>(board_->size())) {
  Check(window_bytes_ > 0, "a window holds at least one cache line");
  for (int rank = 0; rank < size(); ++rank) {
    peers_[static_cast<std::size_t>(rank)].flags = &board_->flags(rank).lane(options_.lane);
  }
  set_chunk_bytes(0);
}

void StagingWindows::set_chunk_bytes(std::uint64_t bytes) {
  if (bytes == 0) bytes = DefaultChunkBytes();
  const std::uint64_t clamped = std::min<std::uint64_t>(bytes, window_bytes_);
  chunk_bytes_ = static_cast<std::size_t>(std::max<std::uint64_t>(clamped / 64, 1) * 64);
}

// Ranks may have different numbers of threads, so `threads` is an estimate from agreed values.
std::size_t StagingWindows::DefaultChunkBytes() const {
  const auto cores = static_cast<std::size_t>(options_.min_own_cores);
  const auto threads = std::max<std::size_t>(std::min(window_bytes_ / kPairChunkBytes, cores), 1);
  const bool is_large = size() <= 2 || board_->is_oversubscribed();
  const std::size_t per_thread = is_large ? kPairChunkBytes : kSharedChunkBytes;
  return std::min(window_bytes_, per_thread * threads);
}

// The peers wait while the first chunk is copied in, which is a large part of a call of few chunks.
std::size_t StagingWindows::ChunkBytesFor(std::uint64_t bytes) const {
  const bool is_short = chunk_bytes_ >= kPairChunkBytes && bytes <= kShortCallChunks * chunk_bytes_;
  return is_short ? chunk_bytes_ / 128 * 64 : chunk_bytes_;
}

std::uint64_t StagingWindows::Begin(std::string_view op_name, std::uint64_t steps) {
  op_name_ = op_name;
  const std::uint64_t first = next_step_;
  next_step_ += steps;
  return first;
}

std::byte* StagingWindows::Window(int rank, std::uint64_t step) const {
  return board_->window(options_.lane, rank, static_cast<int>(step % kWindowsPerRank)).data();
}

Status StagingWindows::YieldToUrgent() {
  return ShouldYield() ? options_.preemption.yield() : Status::Ok();
}

Status StagingWindows::Acquire(std::uint64_t step) {
  if (Status status = YieldToUrgent(); !status.ok()) return status;
  if (step < kWindowsPerRank) return Status::Ok();
  if (step % kStepsPerHandoffCheck == 0) HandOffIfDue();
  const std::uint64_t released = step - kWindowsPerRank + 1;
  return AwaitPeers("release step", step - kWindowsPerRank, 0, size(), [&](int rank) {
    return rank == self() || peers_[static_cast<std::size_t>(rank)].HasReleased(released);
  });
}

void StagingWindows::PrefetchWindow(std::uint64_t step, std::size_t bytes) const {
  PrefetchForWriting({Window(self(), step), bytes});
}

void StagingWindows::PublishCopied(std::uint64_t step) {
  Peer& own = peers_[static_cast<std::size_t>(self())];
  own.copied = step + 1;
  cores_.Record(CurrentCore());
  own.flags->copied.store(step + 1);
  board_->RingAll(self(), false);
}

void StagingWindows::PublishReduced(std::uint64_t step) {
  Peer& own = peers_[static_cast<std::size_t>(self())];
  own.reduced = step + 1;
  own.flags->reduced.store(step + 1);
  board_->RingAll(self(), false);
}

Status StagingWindows::AwaitCopied(std::uint64_t step) {
  return AwaitPeers("copy in step", step, 0, size(), [&](int rank) {
    return peers_[static_cast<std::size_t>(rank)].HasCopied(step + 1);
  });
}

Status StagingWindows::AwaitCopied(int rank, std::uint64_t step) {
  return AwaitPeers("copy in step", step, rank, rank + 1, [&](int) {
    return peers_[static_cast<std::size_t>(rank)].HasCopied(step + 1);
  });
}

Status StagingWindows::AwaitReduced(std::uint64_t step) {
  return AwaitPeers("reduce step", step, 0, size(), [&](int rank) {
    return peers_[static_cast<std::size_t>(rank)].HasReduced(step + 1);
  });
}

template <class Ready>
Status StagingWindows::AwaitPeers(std::string_view phase, std::uint64_t step, int first, int last,
                                  Ready ready) {
  int next = first;  // all ranks before `next` are ready
  const auto all_ready = [&] {
    while (next < last && ready(next)) ++next;
    return next == last;
  };
  if (all_ready()) return Status::Ok();
  const int polls = std::min(options_.wait.spins, kSpinPolls);
  for (int i = 0; i < polls; ++i) {
    CpuRelax();
    if (all_ready()) return Status::Ok();
  }
  // Ranks spin only if each has its own core. Move off this core if a lagging rank is using it.
  if (options_.wait.spins > 0 && cores_.IsTaken(CurrentCore(), next, last)) cores_.MoveToFreeCore();
  const TimePoint began = Now();
  if (NextHandoff(began) < began) HandOffIfDue();
  TimePoint deadline = began + Duration(options_.timeout);
  Status status;
  for (; status.ok(); HandOffIfDue()) {
    const TimePoint until = NextHandoff(deadline);
    status =
        board_->Await(self(), options_.wait, until, [&] { return all_ready() || ShouldYield(); });
    if (status.code() == StatusCode::kTimeout && (until < deadline || WasStopped(until, Now()))) {
      if (until == deadline) deadline = Now() + Duration(options_.timeout);
      status = Status::Ok();
      continue;
    }
    if (!status.ok() || all_ready()) break;
    status = options_.preemption.yield();
  }
  if (status.code() != StatusCode::kTimeout) return status;
  std::vector<int> lagging;
  for (int rank = next; rank < last; ++rank) {
    if (!ready(rank)) lagging.push_back(rank);
  }
  return StallError(phase, step, lagging);
}

Status StagingWindows::StallError(std::string_view phase, std::uint64_t step,
                                  const std::vector<int>& lagging) const {
  std::string details;
  for (const int rank : lagging) {
    const LaneFlags& flags = *peers_[static_cast<std::size_t>(rank)].flags;
    details +=
        fmt::format("{}rank {} (copied {} steps, reduced {})", details.empty() ? "" : ", ",
                    options_.global_ranks.Of(rank), flags.copied.load(), flags.reduced.load());
  }
  return Error(StatusCode::kStalled,
               "{}: rank {} timed out after {:.3g} s waiting for these ranks to {} {} in shared "
               "memory: {}. Check what those ranks are doing",
               op_name_, options_.global_ranks.Of(self()), options_.timeout.seconds(), phase, step,
               details);
}

}  // namespace hora
