#include "hora/collectives/network/collective_runner.h"

#include <algorithm>
#include <atomic>
#include <bit>
#include <deque>
#include <list>
#include <optional>
#include <string>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/wait_group.h"
#include "hora/collectives/network/call_planner.h"
#include "hora/collectives/network/rack_order.h"

namespace hora {
namespace {

// No chunk starts while the running chunks hold the endpoint's windows, or at most this. The window
// bounds the scratch memory, and limits the throughput to one window per round trip.
constexpr std::uint64_t kRunnerWindowBytes = 16 * kMiB;
// The oldest call may run this many chunks regardless of the window. The oldest chunk of the group
// therefore runs on every rank, which prevents deadlocks.
constexpr std::size_t kGuaranteedChunks = 3;
// Progress returns after it has reduced or copied this many bytes.
constexpr std::size_t kProgressBytes = 2 * kMiB;

// A completion's id consists of the generation of a slot, the slot and the transfer.
constexpr int kIdFieldBits = 22;
constexpr std::uint64_t kIdFieldMask = (std::uint64_t{1} << kIdFieldBits) - 1;

// A chunk passes each level of the binary tree twice. Every further step between hosts needs
// another window of the endpoint, or the links idle while the chunks wait there.
std::uint64_t WindowsFor(int hosts) {
  const auto levels = static_cast<std::uint64_t>(std::bit_width(static_cast<unsigned>(hosts - 1)));
  return std::max<std::uint64_t>(2 * levels, 2) - 1;
}

using RunnerLock = std::unique_lock<std::mutex>;

// Releases a lock, which may be null, for its lifetime. Meanwhile, the thread belongs to `group`.
class Unlocked {
 public:
  explicit Unlocked(RunnerLock* lock, WaitGroup* group = nullptr) : lock_(lock), group_(group) {
    if (group_ != nullptr) group_->Add();
    if (lock_ != nullptr) lock_->unlock();
  }
  ~Unlocked() {
    if (group_ != nullptr) group_->Done();
    if (lock_ != nullptr) lock_->lock();
  }
  Unlocked(const Unlocked&) = delete;
  Unlocked& operator=(const Unlocked&) = delete;

 private:
  RunnerLock* const lock_;
  WaitGroup* const group_;
};

}  // namespace

class CollectiveRunner::State {
 public:
  State(Endpoint& endpoint, const NetworkGroup& group)
      : endpoint_(endpoint),
        order_(group),
        planner_(order_.layout(), order_.rack_sizes(), order_.PositionOfRank(group.rank)),
        windows_(WindowsFor(group.layout.hosts())) {
    Check(group.layout.size() >= 2, "a network group has at least two ranks");
  }

  ~State() {
    for (const Call& call : calls_) endpoint_.Cancel(call.request.operation);
  }

  void Start(NetworkCall request) {
    if (spare_calls_.empty()) spare_calls_.emplace_back();
    const auto call = spare_calls_.begin();
    call->request = std::move(request);
    order_.Renumber(call->request);
    call->parts.clear();
    planner_.Split(call->request, call->parts);
    call->next_part = call->next_chunk = call->started_chunks = 0;
    call->needs_cancel = false;
    auto next = calls_.end();  // a call that starts again keeps its place
    while (next != calls_.begin() && OperationOf(*std::prev(next)) > OperationOf(*call)) --next;
    calls_.splice(next, spare_calls_, call);
    unstarted_.push_back(call);
    has_work_.store(true, std::memory_order_relaxed);
  }

  void Progress(std::vector<FinishedCall>& finished, RunnerLock* lock) {
    if (endpoint_.has_completions()) TakeCompletions(finished);
    std::size_t work = 0;
    do {
      StartChunks(finished);
      // Messages leave before the next reduction, and the endpoint may complete sends at once.
      Flush(lock);
      if (endpoint_.has_completions()) TakeCompletions(finished);
      if (ready_.empty()) break;
      AdvanceReadyChunks(work, finished, lock);
    } while (work < kProgressBytes);
    Flush(lock);
    PublishWork();
  }

  bool NeedsAttention() const {
    return has_work_.load(std::memory_order_relaxed) || endpoint_.has_completions();
  }

  void Cancel(std::uint64_t operation) {
    const auto call = std::ranges::find(calls_, operation, OperationOf);
    if (call == calls_.end()) return;
    Abort(call);
    if (!waiting_.empty()) has_work_.store(true, std::memory_order_relaxed);
  }

  RankSet AwaitedRanks(std::uint64_t operation) const {
    RankSet ranks;
    const auto call = std::ranges::find(calls_, operation, OperationOf);
    if (call == calls_.end()) return ranks;
    // A call that waits for the window waits for the ranks of the oldest call.
    for (const Slot* slot : (call->running.empty() ? calls_.front() : *call).running) {
      slot->schedule.AddAwaitedRanks(ranks);
    }
    return order_.ranks().Of(ranks);
  }

  std::uint64_t completed_transfers() const { return completed_transfers_; }

 private:
  struct Slot;
  struct Call {
    NetworkCall request;
    std::vector<CallPart> parts;
    std::size_t next_part = 0;
    std::uint64_t next_chunk = 0;  // of that part
    std::uint64_t started_chunks = 0;
    std::vector<Slot*> running;
    bool needs_cancel = false;  // see ChunkSchedule::needs_cancel

    bool is_fully_started() const { return next_part == parts.size(); }
  };
  using CallIterator = std::list<Call>::iterator;
  // A running chunk. Slots are reused, so that small calls allocate little.
  struct Slot {
    Slot(ScratchPool& pool, std::uint64_t id) : schedule(pool), first_id(id) {}

    ChunkSchedule schedule;
    std::uint64_t first_id = 0;  // changes on release, which invalidates late completions
    CallIterator call;
    std::uint64_t window_bytes = 0;
    bool is_ready = false;
    bool is_advancing = false;  // a thread has begun a stage, and will update the slot
    WaitGroup adder;            // that thread, while it runs the stage without the lock
  };

  static std::uint64_t OperationOf(const Call& call) { return call.request.operation; }

  void PublishWork() {
    const bool may_start = !unstarted_.empty() || (may_start_ && !waiting_.empty());
    has_work_.store(!ready_.empty() || may_start, std::memory_order_relaxed);
  }

  // A flush also transfers the messages of others, during which an operand would leave the cache.
  void Flush(RunnerLock* lock) {
    if (!std::exchange(has_posted_, false)) return;
    PublishWork();
    const Unlocked unlocked(lock);
    endpoint_.Flush();
  }

  void TakeCompletions(std::vector<FinishedCall>& finished) {
    completions_.clear();
    endpoint_.TakeCompletions(completions_);
    completed_transfers_ += completions_.size();
    for (Completion& completion : completions_) {
      Slot& slot = *slots_[(completion.id >> kIdFieldBits) & kIdFieldMask];
      const std::size_t transfer = completion.id & kIdFieldMask;
      if (completion.id - transfer != slot.first_id) continue;
      if (Status status = slot.schedule.Complete(transfer, completion); !status.ok()) {
        const int peer = order_.ranks().Of(slot.schedule.peer_of(transfer));
        Fail(slot.call, std::move(status), peer, finished);
      } else {
        Update(slot, finished);
      }
    }
  }

  // Small calls start at once. The chunks of the other calls start in order, as the window allows.
  void StartChunks(std::vector<FinishedCall>& finished) {
    for (const CallIterator call : unstarted_) {
      if (call->parts.empty()) {
        finished.push_back({.operation = call->request.operation});
        Remove(call);
      } else if (call->parts.size() == 1 && call->parts[0].bytes <= kMinChunkMessageBytes) {
        StartChunk(call);
      } else {
        const auto operation_of = [](CallIterator each) { return OperationOf(*each); };
        waiting_.insert(std::ranges::upper_bound(waiting_, OperationOf(*call), {}, operation_of),
                        call);
      }
    }
    unstarted_.clear();
    const std::uint64_t window =
        std::min(kRunnerWindowBytes / windows_, endpoint_.window_bytes()) * windows_;
    while (!waiting_.empty()) {
      const CallIterator call = waiting_.front();
      const bool is_guaranteed = call == calls_.begin() && call->running.size() < kGuaranteedChunks;
      if (window_bytes_ >= window && !is_guaranteed) break;
      StartChunk(call);
      if (call->is_fully_started()) waiting_.pop_front();
    }
    may_start_ = false;
  }

  void StartChunk(CallIterator call) {
    if (free_slots_.empty()) {
      Check(slots_.size() <= kIdFieldMask, "the number of running chunks fits in an id");
      slots_.push_back(std::make_unique<Slot>(pool_, slots_.size() << kIdFieldBits));
      free_slots_.push_back(slots_.back().get());
    }
    Slot& slot = *free_slots_.back();
    free_slots_.pop_back();
    slot.call = call;
    call->running.push_back(&slot);

    const CallPart& part = call->parts[call->next_part];
    planner_.Schedule(call->request, part, call->next_chunk, slot.schedule);
    slot.window_bytes = std::max(part.window_bytes(), slot.schedule.scratch_bytes() / 2);
    window_bytes_ += slot.window_bytes;
    if (++call->next_chunk == part.chunks) {
      ++call->next_part;
      call->next_chunk = 0;
    }
    const MessageTag tag{call->request.operation, call->request.signature,
                         call->started_chunks++ << ChunkSchedule::kStageBits};
    slot.schedule.Start({&endpoint_, &order_.peers(), tag, slot.first_id});
    has_posted_ = true;
    if (slot.schedule.CanAdvance()) MarkReady(slot);
  }

  // Returns early after a large reduction, so that its result leaves before the next one starts.
  void AdvanceReadyChunks(std::size_t& work, std::vector<FinishedCall>& finished,
                          RunnerLock* lock) {
    const std::size_t limit = work + kMinChunkMessageBytes;
    while (!ready_.empty() && work < limit) {
      Slot& slot = *ready_.front();
      ready_.pop_front();
      slot.is_ready = false;
      std::optional<Status> status = Status::Ok();
      while (status && status->ok() && work < limit && slot.schedule.CanAdvance()) {
        status = Advance(slot, work, lock);
      }
      if (!status) continue;
      if (status->ok()) {
        Update(slot, finished);
      } else {
        Fail(slot.call, std::move(*status), -1, finished);
      }
    }
  }

  // Runs one stage. Returns nullopt if another thread has aborted the call in the meantime.
  std::optional<Status> Advance(Slot& slot, std::size_t& work, RunnerLock* lock) {
    const std::uint64_t id = slot.first_id;
    const std::size_t bytes = slot.schedule.BeginStage();
    work += bytes;
    slot.is_advancing = true;
    PublishWork();
    {
      const Unlocked unlocked(bytes > 0 ? lock : nullptr, &slot.adder);
      slot.schedule.RunStage();
    }
    if (slot.first_id != id) return std::nullopt;
    slot.is_advancing = false;
    has_posted_ = true;
    return slot.schedule.FinishStage();
  }

  void MarkReady(Slot& slot) {
    if (!std::exchange(slot.is_ready, true)) ready_.push_back(&slot);
  }

  void Update(Slot& slot, std::vector<FinishedCall>& finished) {
    if (slot.is_advancing) return;
    if (slot.schedule.CanAdvance()) return MarkReady(slot);
    if (!slot.schedule.finished()) return;
    const CallIterator call = slot.call;
    // Only an alltoall has mismatches, and it has one chunk.
    const ChunkSchedule::Mismatch mismatch = slot.schedule.mismatch();
    call->needs_cancel |= slot.schedule.needs_cancel();
    Release(slot);
    if (!call->running.empty() || !call->is_fully_started()) return;
    if (call->needs_cancel) endpoint_.Cancel(call->request.operation);
    FinishedCall& result = finished.emplace_back();
    result.operation = call->request.operation;
    if (mismatch.peer >= 0) {
      result.status = {StatusCode::kMismatch, "the peer sent " + std::to_string(mismatch.bytes) +
                                                  " bytes, but their output has another size"};
      result.peer = order_.ranks().Of(mismatch.peer);
      result.peer_bytes = mismatch.bytes;
    }
    Remove(call);
  }

  void Fail(CallIterator call, Status status, int peer, std::vector<FinishedCall>& finished) {
    finished.push_back({call->request.operation, std::move(status), peer});
    Abort(call);
  }

  void Abort(CallIterator call) {
    endpoint_.Cancel(call->request.operation);
    while (!call->running.empty()) Release(*call->running.back());
    std::erase(unstarted_, call);
    std::erase(waiting_, call);
    Remove(call);
  }

  void Release(Slot& slot) {
    slot.adder.Wait();
    slot.is_advancing = false;
    std::erase(slot.call->running, &slot);
    if (std::exchange(slot.is_ready, false)) std::erase(ready_, &slot);
    window_bytes_ -= std::exchange(slot.window_bytes, 0);
    slot.schedule.Clear();
    slot.first_id += std::uint64_t{1} << (2 * kIdFieldBits);
    free_slots_.push_back(&slot);
    may_start_ = true;
  }

  void Remove(CallIterator call) {
    spare_calls_.splice(spare_calls_.begin(), calls_, call);
    may_start_ = true;
  }

  Endpoint& endpoint_;
  const RackOrder order_;  // the planner and the schedules use its positions as ranks
  CallPlanner planner_;
  const std::uint64_t windows_;
  ScratchPool pool_;

  std::list<Call> calls_;  // oldest first
  std::list<Call> spare_calls_;
  std::vector<CallIterator> unstarted_;  // since the last Progress
  std::deque<CallIterator> waiting_;     // have chunks that wait for the window
  std::vector<std::unique_ptr<Slot>> slots_;
  std::vector<Slot*> free_slots_;
  std::deque<Slot*> ready_;  // can advance
  std::uint64_t window_bytes_ = 0;
  bool may_start_ = false;   // whether a chunk or call has ended since StartChunks
  bool has_posted_ = false;  // since the last flush

  std::vector<Completion> completions_;
  std::uint64_t completed_transfers_ = 0;
  std::atomic<bool> has_work_ = false;
};

CollectiveRunner::CollectiveRunner(Endpoint& endpoint, const NetworkGroup& group)
    : state_(std::make_unique<State>(endpoint, group)) {}

CollectiveRunner::~CollectiveRunner() = default;

void CollectiveRunner::Start(NetworkCall call) { state_->Start(std::move(call)); }

void CollectiveRunner::Progress(std::vector<FinishedCall>& finished, RunnerLock* lock) {
  state_->Progress(finished, lock);
}

bool CollectiveRunner::NeedsAttention() const { return state_->NeedsAttention(); }

void CollectiveRunner::Cancel(std::uint64_t operation) { state_->Cancel(operation); }

RankSet CollectiveRunner::AwaitedRanks(std::uint64_t operation) const {
  return state_->AwaitedRanks(operation);
}

std::uint64_t CollectiveRunner::completed_transfers() const {
  return state_->completed_transfers();
}

}  // namespace hora
