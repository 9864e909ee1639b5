#include "hora/shm/board.h"

#include <unistd.h>

#include <algorithm>
#include <bit>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/int_math.h"
#include "hora/base/status_record.h"
#include "hora/shm/numa.h"

namespace hora {
namespace {

constexpr std::uint64_t kMagic = 0x64'72'61'6f'62'61'72'6f;  // "oraboard" in memory
constexpr std::uint32_t kLayoutVersion = 12;
constexpr std::size_t kPage = 4096;
constexpr int kMaxSize = 1 << 16;
constexpr std::size_t kMaxWindowBytes = std::size_t{1} << 40;

// How long a reader waits for a rank that is still writing the abort cause.
constexpr auto kRecordTimeout = std::chrono::milliseconds(500);

// The abort word holds a Phase in its lower half and the origin rank in its upper half.
enum Phase : std::uint32_t { kRunning = 0, kRecording = 1, kRecorded = 2 };

constexpr std::uint64_t AbortWord(int origin, Phase phase) {
  return std::uint64_t{static_cast<std::uint32_t>(origin)} << 32 | phase;
}
constexpr Phase PhaseOf(std::uint64_t word) { return static_cast<Phase>(word & 0xffffffffu); }
constexpr int OriginOf(std::uint64_t word) { return static_cast<int>(word >> 32); }

std::size_t WindowBytes(const BoardOptions& options, Lane lane) {
  if (lane != Lane::kUrgent) return options.window_bytes;
  return std::min(options.window_bytes, kMaxUrgentWindowBytes);
}

std::size_t WindowStride(const BoardOptions& options, Lane lane) {
  return RoundUp(WindowBytes(options, lane), kPage);
}

std::size_t MessageRingBytes(std::size_t ranks) {
  constexpr std::size_t kLargest = 64u << 10;
  return std::clamp(std::bit_floor(kMessageBytesPerRank / ranks), std::size_t{64}, kLargest);
}

Status CheckOptions(const BoardOptions& options) {
  if (options.size < 1 || options.size > kMaxSize) {
    return Error(StatusCode::kInvalidArgument, "board: invalid size of {} ranks; expected 1 to {}",
                 options.size, kMaxSize);
  }
  if (options.window_bytes == 0 || options.window_bytes > kMaxWindowBytes) {
    return Error(StatusCode::kInvalidArgument,
                 "board: invalid window size of {} bytes (HORA_WINDOW_BYTES); expected 1 to {}",
                 options.window_bytes, kMaxWindowBytes);
  }
  return Status::Ok();
}

}  // namespace

// The first page. The creator writes the non-atomic fields before it shares the descriptor.
struct Board::Header {
  std::uint64_t magic;
  std::uint32_t layout_version;
  std::int32_t size;
  std::uint64_t window_bytes;
  std::uint64_t total_bytes;
  std::uint64_t generation;
  std::int32_t cores;  // online cores of the host, regardless of any rank's affinity mask
  alignas(64) std::atomic<std::uint64_t> abort_word;
  std::atomic<bool> started;
  StatusRecord cause;  // written in kRecording, read in kRecorded
  alignas(128) std::atomic<std::uint64_t> agreement_word;  // CPUs fetch cache lines in pairs
};

// Offsets from the start of the segment.
struct Board::Layout {
  explicit Layout(const BoardOptions& options) {
    const auto ranks = static_cast<std::size_t>(options.size);
    flags = RoundUp(sizeof(Header), kPage);
    presence = flags + ranks * sizeof(RankFlags);
    cores = presence + ranks * sizeof(RankPresence);
    ring_states = cores + ranks * sizeof(CoreSet);
    ring_bytes = RoundUp(ring_states + (2 + ranks) * ranks * sizeof(ByteRingState), kPage);
    message_bytes = ring_bytes + 2 * ranks * kControlRingBytes;
    total = RoundUp(message_bytes + ranks * ranks * MessageRingBytes(ranks), kPage);
    for (int lane = 0; lane < kLaneCount; ++lane) {
      windows[lane] = total;
      total += ranks * kWindowsPerRank * WindowStride(options, static_cast<Lane>(lane));
    }
  }

  std::size_t flags, presence, cores, ring_states, ring_bytes, message_bytes, windows[kLaneCount],
      total;
};

static_assert(std::atomic<std::uint64_t>::is_always_lock_free);
static_assert(std::atomic<std::uint32_t>::is_always_lock_free);
static_assert(alignof(RankFlags) == 64 && sizeof(RankFlags) == (3 + 2 * kLaneCount) * 64);
static_assert(kControlRingBytes % kPage == 0 && (kControlRingBytes & (kControlRingBytes - 1)) == 0);

Board::Board(std::optional<Segment> segment, std::shared_ptr<SharedRegion> region,
             const BoardOptions& options)
    : segment_(std::move(segment)),
      region_(std::move(region)),
      bytes_(segment_ ? segment_->bytes() : region_->bytes()),
      options_(options) {
  const Layout layout(options);
  std::byte* const start = bytes_.data();
  header_ = reinterpret_cast<Header*>(start);
  flags_ = reinterpret_cast<RankFlags*>(start + layout.flags);
  presence_ = reinterpret_cast<RankPresence*>(start + layout.presence);
  cores_ = reinterpret_cast<CoreSet*>(start + layout.cores);
  ring_states_ = reinterpret_cast<ByteRingState*>(start + layout.ring_states);
  ring_bytes_ = start + layout.ring_bytes;
  message_bytes_ = start + layout.message_bytes;
  for (int lane = 0; lane < kLaneCount; ++lane) windows_[lane] = start + layout.windows[lane];
}

Result<std::shared_ptr<Board>> Board::Create(const BoardOptions& options) {
  if (Status status = CheckOptions(options); !status.ok()) return Fail(std::move(status));
  Result<Segment> segment = Segment::Create(Layout(options).total, options.commit);
  if (!segment) return Fail(std::move(segment.error()));
  std::shared_ptr<Board> board(new Board(std::move(*segment), nullptr, options));
  // All other state starts out as zeros.
  Header& header = *board->header_;
  header.magic = kMagic;
  header.layout_version = kLayoutVersion;
  header.size = options.size;
  header.window_bytes = options.window_bytes;
  header.total_bytes = Layout(options).total;
  header.generation = options.generation;
  header.cores = static_cast<std::int32_t>(sysconf(_SC_NPROCESSORS_ONLN));
  board->online_cores_ = header.cores;
  return board;
}

Result<std::shared_ptr<Board>> Board::Attach(int fd, const BoardOptions& expected) {
  Result<Segment> segment = Segment::Attach(fd, expected.commit);
  if (!segment) return Fail(std::move(segment.error()));
  if (Status status = CheckOptions(expected); !status.ok()) return Fail(std::move(status));
  const std::size_t total = Layout(expected).total;
  const std::size_t mapped = segment->bytes().size();
  if (mapped < sizeof(Header)) {
    return Fail(Error(StatusCode::kInternal, "a segment of {} bytes is not a board", mapped));
  }
  const Header& header = *reinterpret_cast<const Header*>(segment->bytes().data());
  if (header.magic != kMagic || header.layout_version != kLayoutVersion) {
    return Fail(
        Error(StatusCode::kInternal,
              "the segment is not a board of layout {} (magic {:#x}, layout {}). Check that all "
              "ranks use the same hora version",
              kLayoutVersion, header.magic, header.layout_version));
  }
  // The mapping may be larger: the regions follow the board.
  if (header.size != expected.size || header.window_bytes != expected.window_bytes ||
      header.generation != expected.generation || header.total_bytes != total || mapped < total) {
    return Fail(Error(
        StatusCode::kInternal,
        "board mismatch: found {} ranks, windows of {} bytes, generation {}, {} bytes in total "
        "({} mapped); expected {}, {}, {}, {}",
        header.size, header.window_bytes, header.generation, header.total_bytes, mapped,
        expected.size, expected.window_bytes, expected.generation, total));
  }
  std::shared_ptr<Board> board(new Board(std::move(*segment), nullptr, expected));
  board->online_cores_ = header.cores;
  return board;
}

// The directory checks the size, so the header's description of the board stays unused.
Result<std::shared_ptr<Board>> Board::OpenWithin(const Board& host, std::uint64_t key, int size) {
  const BoardOptions options{.size = size,
                             .window_bytes = host.window_bytes(),
                             .generation = host.generation(),
                             .commit = Commit::kOnAccess};
  if (Status status = CheckOptions(options); !status.ok()) return Fail(std::move(status));
  const Result<std::shared_ptr<RegionDirectory>> directory = host.regions();
  if (!directory) return Fail(directory.error());
  auto region = (*directory)->Open(key, Layout(options).total, size);
  if (!region) return Fail(std::move(region.error()));
  std::shared_ptr<Board> board(new Board(std::nullopt, std::move(*region), options));
  board->online_cores_ = host.online_cores_;
  return board;
}

Result<std::shared_ptr<RegionDirectory>> Board::regions() const {
  Check(segment_.has_value(), "only the board of a host has regions");
  const MutexLock lock(regions_mutex_);
  if (regions_ != nullptr) return regions_;
  const auto page = static_cast<std::size_t>(sysconf(_SC_PAGESIZE));
  auto directory = RegionDirectory::Attach(fd(), RoundUp(Layout(options_).total, page));
  if (directory) regions_ = *directory;
  return directory;
}

std::size_t Board::window_bytes(Lane lane) const { return WindowBytes(options_, lane); }

std::span<std::byte> Board::window(Lane lane, int rank, int index) const {
  Check(rank >= 0 && rank < options_.size, "the rank must be on this board");
  Check(index >= 0 && index < kWindowsPerRank, "the window index must be in range");
  const auto number = static_cast<std::size_t>(rank) * kWindowsPerRank + index;
  std::byte* const first = windows_[static_cast<int>(lane)];
  return {first + number * WindowStride(options_, lane), WindowBytes(options_, lane)};
}

void Board::RecordCores(int rank, const CoreSet& cores) {
  Check(rank >= 0 && rank < options_.size, "the rank must be on this board");
  cores_[rank] = cores;
}

int Board::RanksSharingCores(int rank) const {
  Check(rank >= 0 && rank < options_.size, "the rank must be on this board");
  const CoreSet& own = cores_[rank];
  return static_cast<int>(std::count_if(cores_, cores_ + options_.size, [&](const CoreSet& other) {
    return own.none() || other.none() || (own & other).any();
  }));
}

int Board::OwnCores(int rank) const {
  const int ranks = RanksSharingCores(rank);
  return static_cast<int>(cores_[rank].count()) / ranks;
}

// The creator has allocated an up-front board on its own node. The kernel lets only privileged
// processes move pages that others have mapped, so free the pages and touch them again. That also
// places them if PreferNumaNode is denied, or if the rank spans several nodes.
void Board::PlaceWindows(int rank, std::span<const int> nodes) const {
  if (nodes.empty()) return;
  const auto page = static_cast<std::size_t>(sysconf(_SC_PAGESIZE));
  for (const Lane lane : {Lane::kUrgent, Lane::kBulk}) {
    const auto first = static_cast<std::size_t>(window(lane, rank, 0).data() - bytes_.data());
    const std::size_t begin = RoundUp(first, page);
    const std::size_t end = (first + kWindowsPerRank * WindowStride(options_, lane)) / page * page;
    if (begin >= end) continue;
    const std::span<std::byte> pages = bytes_.subspan(begin, end - begin);
    if (nodes.size() == 1) PreferNumaNode(pages, nodes.front());
    if (fd() < 0 || options_.commit != Commit::kUpFront) continue;
    Segment::FreePart(fd(), begin, pages.size());
    Segment::Populate(pages);
  }
}

std::atomic<std::uint64_t>& Board::agreement_word() const { return header_->agreement_word; }

std::atomic<bool>& Board::started() const { return header_->started; }

RankPresence& Board::presence(int rank) const {
  Check(rank >= 0 && rank < options_.size, "the rank must be on this board");
  return presence_[rank];
}

ByteRing Board::UpRing(int rank) const { return Ring(2 * static_cast<std::size_t>(rank)); }

ByteRing Board::DownRing(int rank) const { return Ring(2 * static_cast<std::size_t>(rank) + 1); }

ByteRing Board::Ring(std::size_t index) const {
  Check(index < 2 * static_cast<std::size_t>(options_.size), "the rank must be on this board");
  return ByteRing(ring_states_[index],
                  {ring_bytes_ + index * kControlRingBytes, kControlRingBytes});
}

ByteRing Board::MessageRing(int from, int to) const {
  const auto ranks = static_cast<std::size_t>(options_.size);
  const auto sender = static_cast<std::size_t>(from), receiver = static_cast<std::size_t>(to);
  Check(sender < ranks && receiver < ranks, "both ranks must be on this board");
  const std::size_t index = sender * ranks + receiver, bytes = MessageRingBytes(ranks);
  return ByteRing(ring_states_[2 * ranks + index], {message_bytes_ + index * bytes, bytes});
}

void Board::Abort(int origin, const Status& cause) {
  std::uint64_t running = AbortWord(0, kRunning);
  if (header_->abort_word.compare_exchange_strong(running, AbortWord(origin, kRecording))) {
    header_->cause = StatusRecord::From(cause);
    header_->abort_word.store(AbortWord(origin, kRecorded));
  }
  // Wake even if a cause was already recorded: its writer may have died before waking the others.
  for (int rank = 0; rank < options_.size; ++rank) flags_[rank].doorbell.Wake();
}

bool Board::is_oversubscribed() const { return options_.size > online_cores_; }

bool Board::aborted() const { return PhaseOf(header_->abort_word.load()) != kRunning; }

int Board::abort_origin() const {
  const std::uint64_t word = header_->abort_word.load();
  return PhaseOf(word) == kRunning ? -1 : OriginOf(word);
}

Status Board::abort_status() const {
  std::uint64_t word = header_->abort_word.load();
  if (PhaseOf(word) == kRunning) return Status::Ok();
  const TimePoint end = Now() + kRecordTimeout;
  while (PhaseOf(word) == kRecording && Now() < end) {
    YieldCore();
    word = header_->abort_word.load();
  }
  if (PhaseOf(word) != kRecorded) {
    return Error(
        StatusCode::kPeerFailed,
        "the group was aborted because of rank {}, but the cause was not written: the rank "
        "that detected the failure also died",
        OriginOf(word));
  }
  return header_->cause.ToStatus();
}

void Board::RingAll(int except_rank, bool urgent) const {
  for (int rank = 0; rank < options_.size; ++rank) {
    if (rank != except_rank) flags_[rank].doorbell.Ring(urgent);
  }
}

}  // namespace hora
