// The board: the shared-memory segment of one host, with the flags, rings and windows of its ranks.
#pragma once

#include <pthread.h>

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "hora/base/check.h"
#include "hora/base/cpu_affinity.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/shm/byte_ring.h"
#include "hora/shm/doorbell.h"
#include "hora/shm/region_directory.h"
#include "hora/shm/segment.h"

namespace hora {

// An independently ordered data path. Each lane has its own windows and flags.
enum class Lane : std::uint8_t {
  kUrgent,  // small or high-priority operations
  kBulk,    // all other operations
};
inline constexpr int kLaneCount = 2;

inline constexpr int kWindowsPerRank = 4;  // on each lane
inline constexpr std::size_t kMaxUrgentWindowBytes = 64u << 10;
inline constexpr std::size_t kControlRingBytes = 64u << 10;
// Every ordered pair of ranks has a point-to-point ring. This is the total size of a rank's rings.
inline constexpr std::size_t kMessageBytesPerRank = 512u << 10;

// One rank writes these flags and all others poll them, so each counter has its own cache line.
struct LaneFlags {
  // The number of steps in which this rank has filled its window (copied) or reduced its slice.
  alignas(64) std::atomic<std::uint64_t> copied;
  std::atomic<std::int32_t> core;  // 1 + the core that runs this lane; 0: unknown
  alignas(64) std::atomic<std::uint64_t> reduced;
};

struct RankFlags {
  Doorbell doorbell;
  std::atomic<std::int32_t> claimed_core;  // 1 + the core claimed by SpreadAcrossCores; 0: none
  LaneFlags lanes[kLaneCount];

  LaneFlags& lane(Lane which) { return lanes[static_cast<int>(which)]; }
};

// Transitions go only to a later state in this list.
enum class RankState : std::uint32_t { kUnknown, kAlive, kLeft, kDied };

// Whether a rank is still a member. A board from OpenWithin uses only the state kLeft.
struct alignas(64) RankPresence {
  std::atomic<RankState> state;
  std::atomic<std::int32_t> pid;  // for errors
  // A futex word that changes when a local rank ends, or starts a set that this rank belongs to.
  std::atomic<std::uint32_t> events;
  pthread_mutex_t lifetime;  // a robust mutex that the rank holds in state kAlive; see Liveness
  std::atomic<TimePoint> last_receipt;  // see SendReceipts

  void Notify() {
    events.fetch_add(1);
    FutexWakeAll(events);
  }
};

struct BoardOptions {
  int size = 1;                           // ranks on this host
  std::size_t window_bytes = 256u << 10;  // the urgent lane's windows may be smaller
  std::uint64_t generation = 0;           // membership generation; each has its own board
  Commit commit = Commit::kUpFront;
};

// Owns the segment, whose layout depends only on size and window_bytes. Const methods and Abort are
// thread-safe; control/ and collectives/ define which rank writes each flag and ring. Only Await
// blocks. An out-of-range rank or index throws InvariantError.
class Board {
 public:
  // Returns kInvalidArgument for invalid sizes, and kResource if out of memory.
  static Result<std::shared_ptr<Board>> Create(const BoardOptions& options);
  // Takes ownership of `fd`. Checks magic, version, sizes and generation before anything else.
  static Result<std::shared_ptr<Board>> Attach(int fd, const BoardOptions& expected);

  // Returns the board in the region `key` of `host`; see RegionDirectory::Open. Each of the `size`
  // ranks calls it once, in any order. Such a board may outlive `host` and has no descriptor.
  static Result<std::shared_ptr<Board>> OpenWithin(const Board& host, std::uint64_t key, int size);

  // Returns the directory of the regions that follow this board in its segment. Only a board from
  // Create or Attach has one. Fails with kResource if the first call cannot map the directory.
  Result<std::shared_ptr<RegionDirectory>> regions() const;

  int size() const { return options_.size; }
  std::size_t window_bytes() const { return options_.window_bytes; }
  std::uint64_t generation() const { return options_.generation; }
  // Returns whether the host has more ranks than cores. The result is the same on all ranks.
  bool is_oversubscribed() const;
  int fd() const { return segment_ ? segment_->fd() : -1; }

  // Each rank records its affinity mask during the rendezvous, before any rank reads the masks.
  void RecordCores(int rank, const CoreSet& cores);
  // Returns the number of ranks that may run on a core of `rank`, including that rank. A rank
  // without a recorded mask may run anywhere.
  int RanksSharingCores(int rank) const;
  // Returns the size of the rank's mask divided by RanksSharingCores; 0 if there is no mask.
  int OwnCores(int rank) const;

  // Places the rank's windows on `nodes`, the NUMA nodes of the calling thread, and does nothing if
  // there are none. Discards the contents of the windows, so call it before the first collective.
  void PlaceWindows(int rank, std::span<const int> nodes) const;

  std::atomic<std::uint64_t>& agreement_word() const;  // see FastAgreement
  std::atomic<bool>& started() const;  // whether any rank has started the set; see SetWatcher
  RankPresence& presence(int rank) const;

  RankFlags& flags(int rank) const {
    Check(rank >= 0 && rank < options_.size, "the rank must be on this board");
    return flags_[rank];
  }
  std::size_t window_bytes(Lane lane) const;
  // Returns one of a rank's windows: staging buffers that all ranks access (not MPI windows).
  std::span<std::byte> window(Lane lane, int rank, int index) const;
  ByteRing UpRing(int rank) const;    // from `rank` to its parent in the control tree
  ByteRing DownRing(int rank) const;  // from the parent to `rank`
  ByteRing MessageRing(int from, int to) const;

  // Aborts the group and wakes every rank. All waits return the first recorded cause, with its
  // message truncated to 512 bytes.
  void Abort(int origin, const Status& cause);
  bool aborted() const;
  Status abort_status() const;  // OK unless aborted
  int abort_origin() const;     // -1 unless aborted

  void RingAll(int except_rank, bool urgent) const;

  // Spins, yields, then sleeps on `self`'s doorbell until ready() is true. Returns the abort status
  // if the group aborts, or kTimeout with an empty message at the deadline. Ignores signals.
  template <class Ready>
  Status Await(int self, const WaitPolicy& policy, TimePoint deadline, Ready&& ready) const {
    const auto done = [&] { return ready() || aborted(); };
    if (!SpinUntil(policy, done, deadline)) {
      Doorbell& bell = flags(self).doorbell;
      while (!done()) {
        if (bell.SleepUnless(done, Sleep::kWaiting, deadline) == WakeReason::kDeadline && !done()) {
          return Status(StatusCode::kTimeout, "");
        }
      }
    }
    return ready() ? Status::Ok() : abort_status();
  }

 private:
  struct Header;
  struct Layout;
  Board(std::optional<Segment> segment, std::shared_ptr<SharedRegion> region,
        const BoardOptions& options);
  ByteRing Ring(std::size_t index) const;

  // Exactly one of segment_ and region_ holds the memory.
  std::optional<Segment> segment_;
  std::shared_ptr<SharedRegion> region_;
  std::span<std::byte> bytes_;
  mutable Mutex regions_mutex_;
  mutable std::shared_ptr<RegionDirectory> regions_
      HORA_GUARDED_BY(regions_mutex_);  // mapped on first use
  int online_cores_ = 0;                // see Header::cores
  BoardOptions options_;
  Header* header_;
  RankFlags* flags_;            // by rank
  RankPresence* presence_;      // by rank
  CoreSet* cores_;              // by rank
  ByteRingState* ring_states_;  // up and down ring of each rank, then the p2p rings
  std::byte* ring_bytes_;
  std::byte* message_bytes_;        // by sender, then by receiver
  std::byte* windows_[kLaneCount];  // each lane's windows, ordered by rank
};

}  // namespace hora
