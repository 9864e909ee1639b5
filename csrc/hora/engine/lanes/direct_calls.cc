#include "hora/engine/lanes/direct_calls.h"

#include <algorithm>
#include <bit>
#include <functional>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/hash.h"
#include "hora/base/stop_detection.h"
#include "hora/engine/lanes/device_lane.h"
#include "hora/engine/lanes/output_parts.h"
#include "hora/fusion/pack.h"

namespace hora {
namespace {

// Calls wait this long, or until there are this many, before they are negotiated together. A
// mismatch is reported that much later, and a loop of small calls sends few control messages.
constexpr Duration kCheckDelay = std::chrono::milliseconds(5);
constexpr std::size_t kMaxUncheckedCalls = 128;
// How long calls may still run after a rank has exited.
constexpr Duration kLastMessagesPeriod = std::chrono::milliseconds(100);

// Hashes the fields that the negotiator compares.
std::uint64_t HashOfParams(const OpParams& params) {
  std::uint64_t hash = HashCombine(0, params.call);
  const auto add = [&hash](auto value) {
    hash = HashCombine(hash, static_cast<std::uint64_t>(value));
  };
  add(params.kind);
  add(params.reduce_op);
  add(params.root_rank);
  add(std::bit_cast<std::uint64_t>(params.prescale + 0.0));  // the sum turns -0 into 0
  for (std::size_t tensor = 0; tensor < params.tensor_count(); ++tensor) {
    add(params.dtype_of(tensor));
    add(params.shape_of(tensor).num_elements());
  }
  return hash;
}

// Returns whether no rank can finish the call, or write an output, before all ranks have joined it.
bool NeedsAllRanks(const TensorEntry& entry) {
  switch (entry.request.params.kind) {
    case OpKind::kBarrier:
      return true;
    case OpKind::kAllreduce:
      return entry.call.root < 0 && entry.input.nbytes() > 0;
    case OpKind::kAllgather:
    case OpKind::kAlltoall:
    case OpKind::kBroadcast:
    case OpKind::kReducescatter:
    case OpKind::kJoin:
      break;
  }
  return false;
}

ByteStream StreamOver(const TensorEntry& entry, bool outputs) {
  std::vector<std::span<std::byte>> segments;
  segments.reserve(1 + entry.rest.size());
  segments.push_back((outputs ? entry.output : entry.input).bytes());
  for (const TensorPair& pair : entry.rest) {
    segments.push_back((outputs ? pair.output : pair.input).bytes());
  }
  return ByteStream(std::move(segments));
}

std::vector<std::uint64_t> SizesOf(const std::vector<ByteStream>& streams) {
  std::vector<std::uint64_t> sizes;
  sizes.reserve(streams.size());
  for (const ByteStream& stream : streams) sizes.push_back(stream.size());
  return sizes;
}

// Describes the entry's memory. The sizes of an allgather are those that this rank expects.
NetworkCall NetworkCallOf(const TensorEntry& entry, int size) {
  using enum NetworkCall::Rooted;
  const OpParams& params = entry.request.params;
  NetworkCall result{.operation = entry.call.number,
                     .call = {.params = {.kind = params.kind,
                                         .dtype = params.dtype,
                                         .reduce_op = params.reduce_op,
                                         .root_rank = params.root_rank,
                                         .prescale = params.prescale},
                              .size = size,
                              .divisor = size},
                     .root = entry.call.root};
  CollectiveCall& call = result.call;
  const OpTraits traits = TraitsOf(params.kind);
  if (!traits.has_tensors) return result;
  if (!entry.input_parts.empty()) {
    call.inputs = StreamPerBuffer(entry.input_parts);
  } else if (params.kind == OpKind::kReducescatter) {
    const std::vector rows(static_cast<std::size_t>(size), entry.output.shape.dim(0));
    call.inputs = SplitByRows(entry.input, rows);
  } else {
    call.inputs.push_back(StreamOver(entry, /*outputs=*/false));
  }
  if (entry.output_parts.empty()) {
    call.outputs.push_back(StreamOver(entry, /*outputs=*/true));
  } else {
    call.outputs = StreamPerBuffer(entry.output_parts);
  }
  if (traits.rows != OpTraits::Rows::kSplits) {
    call.bytes_per_rank = SizesOf(traits.input_per_rank ? call.inputs : call.outputs);
  }
  if (entry.call.root < 0) return result;
  result.rooted = traits.reduces ? kReduce : entry.call.flows_to_root ? kGather : kScatter;
  return result;
}

}  // namespace

struct DirectCalls::Call {
  enum class Data : std::uint8_t { kUnstarted, kRunning, kDone, kFailed };

  TensorEntry* entry = nullptr;  // null once the call is settled
  NetworkCall network;
  struct {
    std::uint64_t params = 0;
    // A call that needs all ranks has the earlier calls in its signature. If ranks have disagreed
    // about a call in which they only sent, this call then waits for that verdict.
    std::uint64_t history = 0;
    std::uint64_t term = 0;  // this call's part of the history
  } hashes;
  Data data = Data::kUnstarted;
  bool is_confirmed = false;
  FinishedCall failure;  // if data is kFailed
  Status status;         // an error of this rank's outputs, or the verdict
  // Receives an allgather whose sizes differ from the outputs, because the peers need this rank.
  std::vector<std::byte> discarded;
  struct {
    std::shared_ptr<const Handle> handle;  // the caller's; the entry's may be the confirmation
    TimePoint added{};
    TimePoint all_arrived{};  // estimated from the verdict
    TimePoint finished = TimePoint::max();
  } timing;
};

DirectCalls::DirectCalls(ProcessSetNetwork& network, EndpointWaiterOptions options,
                         TensorQueue& queue, Observer& observer, GroupAccount& account)
    : network_(network),
      options_(std::move(options)),
      queue_(queue),
      observer_(observer),
      account_(account) {}

DirectCalls::~DirectCalls() = default;

bool DirectCalls::Executes(const TensorEntry& entry) const {
  const OpParams& params = entry.request.params;
  if (entry.call.number == 0 || IsOnDevice(params)) return false;
  if (params.kind == OpKind::kAllgather) return !entry.output_parts.empty();
  return std::ranges::all_of(params.rest,
                             [&](const TensorSpec& each) { return each.dtype == params.dtype; });
}

Status DirectCalls::Admit(std::span<TensorEntry* const> fresh, Negotiator& negotiator,
                          TimePoint now) {
  for (TensorEntry* entry : fresh) {
    if (Executes(*entry)) {
      Add(entry, now);
    } else {
      negotiator.Submit(entry->request, now, entry);
    }
  }
  if (Status status = Advance(now); !status.ok()) return status;
  SubmitUnchecked(negotiator, now);
  return Status::Ok();
}

void DirectCalls::OpenRunner() {
  if (runner_ != nullptr) return;
  runner_ = network_.MakeRunnerForDirectCalls();
  published_runner_.store(runner_.get());
}

void DirectCalls::Add(TensorEntry* entry, TimePoint now) {
  OpenRunner();
  Call& call = *calls_.emplace_back(std::make_unique<Call>());
  call.entry = entry;
  call.timing.handle = entry->handle;
  call.timing.added = now;
  call.network = NetworkCallOf(*entry, network_.size());
  call.hashes.params = HashOfParams(entry->request.params);
  call.hashes.history = history_;
  call.hashes.term = HashCombine(call.hashes.params, entry->call.number);
  history_ += call.hashes.term;
  ++unstarted_;
  ++unchecked_;
  check_at_ = std::min(check_at_, now + kCheckDelay);
}

Status DirectCalls::Advance(TimePoint now) {
  if (calls_.empty() && !NeedsAttention()) return Status::Ok();
  has_news_.store(false);
  StartCalls();
  finished_.clear();
  if (runner_->NeedsAttention()) runner_->Progress(finished_);
  for (const FinishedCall& each : finished_) Finish(each);
  std::uint64_t retired = 0;
  for (; !calls_.empty() && calls_.front()->entry == nullptr; calls_.pop_front()) {
    retired = calls_.front()->network.operation;
  }
  if (retired != 0) runner_->Retire(retired + 1);
  return CheckOldest(now);
}

void DirectCalls::StartCalls() {
  for (; unstarted_ != 0; --unstarted_) {
    Call& call = *calls_[calls_.size() - unstarted_];
    if (call.entry == nullptr) continue;
    if (NeedsVerdictToStart(call)) return;
    observer_.OnAgreed({0, call.entry->request.params.kind, call.entry->request.name});
    if (OperationTimes& times = call.timing.handle->times(); times.is_recorded)
      times.started.Set(Now());
    running_.push_back(&call);
    call.data = Call::Data::kRunning;
    runner_->Start(Sign(call));
  }
}

// An allgather whose input does not fit its own output part gets the true sizes from the verdict.
bool DirectCalls::NeedsVerdictToStart(const Call& call) const {
  const CollectiveCall& data = call.network.call;
  return data.params.kind == OpKind::kAllgather && !call.is_confirmed &&
         data.inputs[0].size() != data.bytes_per_rank[static_cast<std::size_t>(options_.rank)];
}

const NetworkCall& DirectCalls::Sign(Call& call) const {
  std::uint64_t signature = call.hashes.params;
  if (NeedsAllRanks(*call.entry)) signature = HashCombine(signature, call.hashes.history);
  if (call.network.call.params.kind == OpKind::kAllgather) {
    for (const std::uint64_t bytes : call.network.call.bytes_per_rank) {
      signature = HashCombine(signature, bytes);
    }
  }
  call.network.signature = signature;
  return call.network;
}

void DirectCalls::Restart(Call& call) {
  if (call.data == Call::Data::kRunning) runner_->Restart(Sign(call));
}

void DirectCalls::Finish(const FinishedCall& finished) {
  const auto found = std::ranges::find(running_, finished.operation,
                                       [](const Call* call) { return call->network.operation; });
  Call& call = **found;
  running_.erase(found);
  TensorEntry& entry = *call.entry;
  if (finished.status.code() == StatusCode::kMismatch) {
    call.status = OutputPartError(entry, finished.peer, finished.peer_bytes, options_.global_ranks);
  } else if (!finished.status.ok()) {
    // A shutdown or an abort explains a lost connection better, so wait for the verdict.
    call.data = Call::Data::kFailed;
    call.failure = finished;
    return;
  }
  call.data = Call::Data::kDone;
  call.timing.finished = Now();
  ++recent_calls_;
  recent_time_ += call.timing.finished - call.timing.added;
  if (call.is_confirmed) return Settle(call);
  observer_.OnComplete({0, entry.request.params.kind, entry.request.name}, call.status);
  queue_.CompleteEarly(entry, std::exchange(call.status, Status::Ok()));
}

// The mean includes calls that were reported while they ran, so that a long wait always counts.
// A sender of a reduce or gather finishes at once, however early it is.
void DirectCalls::SubmitUnchecked(Negotiator& negotiator, TimePoint now) {
  if (unchecked_ == 0 || (now < check_at_ && unchecked_ < kMaxUncheckedCalls)) return;
  const Call& oldest = *calls_[calls_.size() - unchecked_];
  std::int64_t call_us = LastArrival::kUnfinished;
  if (oldest.data == Call::Data::kDone && !oldest.entry->call.flows_to_root) {
    call_us = std::min(call_us, recent_time_ / recent_calls_ / std::chrono::microseconds(1));
  }
  recent_calls_ = 0;
  recent_time_ = Duration::zero();
  for (; unchecked_ != 0; --unchecked_) {
    TensorEntry* const entry = calls_[calls_.size() - unchecked_]->entry;
    negotiator.Submit(entry->request, now, entry, static_cast<std::uint32_t>(call_us));
  }
  check_at_ = TimePoint::max();
}

// Without the last rank's time in the call, its report is known to follow its arrival by
// kCheckDelay.
Duration DirectCalls::RecordArrival(const TensorEntry& entry, const LastArrival& last,
                                    TimePoint now) {
  auto& [handle, added, all_arrived, finished] = CallOf(entry).timing;
  if (finished != TimePoint::max() && last.call_us != LastArrival::kUnfinished) {
    all_arrived = finished - std::chrono::microseconds(last.call_us);
  } else {
    all_arrived = std::min(finished, now - kCheckDelay);
  }
  handle->times().Agree(added);
  return handle->times().AwaitedUntil(all_arrived);
}

DirectCalls::Call& DirectCalls::CallOf(const TensorEntry& entry) {
  const auto found = std::ranges::lower_bound(
      calls_, entry.call.number, {}, [](const auto& call) { return call->network.operation; });
  Check(found != calls_.end() && (*found)->entry == &entry, "the verdict is for a pending call");
  return **found;
}

void DirectCalls::Confirm(const TensorEntry& entry, const Response& response) {
  if (!Executes(entry)) return;
  if (!response.error.ok()) return Reject(entry, response.error);
  Call& call = CallOf(entry);
  call.is_confirmed = true;
  has_news_.store(true);
  if (call.data == Call::Data::kDone) return Settle(call);
  if (response.params.kind != OpKind::kAllgather) return;
  std::vector<std::uint64_t> sent;
  std::uint64_t total = 0;
  for (const std::int64_t rows : response.first_dims) {
    total += sent.emplace_back(static_cast<std::uint64_t>(rows) * SizeOf(response.params.dtype));
  }
  call.status = CheckOutputParts(entry, sent, options_.global_ranks);
  if (call.status.ok()) return;
  call.discarded.resize(total);
  CollectiveCall& data = call.network.call;
  data.outputs =
      SplitByRows({.data = call.discarded.data(),
                   .dtype = response.params.dtype,
                   .shape = {static_cast<std::int64_t>(total / SizeOf(data.params.dtype))}},
                  response.first_dims);
  data.bytes_per_rank = std::move(sent);
  Restart(call);
}

void DirectCalls::Reject(const TensorEntry& entry, const Status& error) {
  if (!Executes(entry)) return;
  Call& call = CallOf(entry);
  if (std::erase(running_, &call) != 0) runner_->Cancel(call.network.operation);
  call.status = error;
  has_news_.store(true);
  Settle(call);
  if (error.code() != StatusCode::kMismatch) return;
  history_ -= call.hashes.term;
  for (const std::unique_ptr<Call>& later : calls_) {
    if (later->entry == nullptr || later->network.operation < call.network.operation) continue;
    later->hashes.history -= call.hashes.term;
    if (NeedsAllRanks(*later->entry)) Restart(*later);
  }
}

// Completes the entry's handle, which is the confirmation if the call has completed early.
void DirectCalls::Settle(Call& call) {
  TensorEntry* const entry = std::exchange(call.entry, nullptr);
  if (call.is_confirmed && call.data == Call::Data::kDone) {
    const OperationTimes& times = call.timing.handle->times();
    account_.AddTransfer(times.AwaitedUntil(call.timing.finished) -
                         times.AwaitedUntil(call.timing.all_arrived));
  }
  if (!entry->call.is_early) {
    observer_.OnComplete({0, entry->request.params.kind, entry->request.name}, call.status);
  }
  queue_.Remove(entry)->Complete(std::move(call.status));
}

// Until its verdict, the negotiator's timeout applies to a call. Afterwards all ranks have started
// the call, so its data must keep moving.
Status DirectCalls::CheckOldest(TimePoint now) {
  for (const std::unique_ptr<Call>& each : calls_) {
    if (!each->is_confirmed && each->entry != nullptr) break;
    if (each->entry == nullptr) continue;
    const Request& request = each->entry->request;
    if (each->data == Call::Data::kFailed) {
      return ConnectionError(options_, request.name, each->failure.peer, each->failure.status);
    }
    const TimePoint transfer = runner_->last_transfer();
    const bool restarts = stalls_at_ == TimePoint::max() || WasStopped(stalls_at_, now);
    if (std::exchange(seen_transfer_, transfer) != transfer || restarts) {
      const bool has_timeout = request.timeout != Duration::zero();
      stalls_at_ = (restarts ? now : transfer) +
                   (has_timeout ? request.timeout : Duration(options_.timeout));
    }
    if (now < stalls_at_) return Status::Ok();
    return TransferTimeoutError(options_, request.name,
                                runner_->AwaitedRanks(each->network.operation));
  }
  stalls_at_ = TimePoint::max();
  return Status::Ok();
}

bool DirectCalls::NeedsAttention() const {
  const ConcurrentRunner* const runner = published_runner_.load();
  return runner != nullptr && (has_news_.load() || runner->NeedsAttention());
}

TimePoint DirectCalls::NextDeadline() const { return std::min(check_at_, stalls_at_); }

void DirectCalls::FinishLastCalls(Negotiator& negotiator) {
  network_.Abort();
  const TimePoint deadline = Now() + kLastMessagesPeriod;
  // A call that finishes may release a deferred call, whose messages are on their way too.
  do {
    std::vector<TensorEntry*> fresh;
    queue_.Drain(fresh);
    if (!Admit(fresh, negotiator, Now()).ok() || (running_.empty() && !queue_.has_fresh())) return;
    if (!network_.transport()->Progress()) YieldCore();
  } while (Now() < deadline);
}

bool DirectCalls::ReceiveAfterFailure(const TensorEntry& entry) {
  const TimePoint deadline = Now() + kLastMessagesPeriod;
  const OpParams& params = entry.request.params;
  const int root = TraitsOf(params.kind).has_root ? params.root_rank : entry.call.root;
  if (root < 0 || entry.call.flows_to_root != (root == options_.rank)) return false;
  OpenRunner();
  NetworkCall call = NetworkCallOf(entry, network_.size());
  call.signature = HashOfParams(params);
  runner_->Start(std::move(call));
  for (finished_.clear(); finished_.empty() && Now() < deadline;) {
    if (!network_.transport()->Progress() && !runner_->NeedsAttention()) YieldCore();
    runner_->Progress(finished_);
  }
  runner_->Cancel(entry.call.number);
  return !finished_.empty() && finished_.front().status.ok();
}

void DirectCalls::Drop() {
  for (const Call* call : std::exchange(running_, {})) runner_->Cancel(call->network.operation);
  calls_.clear();
  unstarted_ = unchecked_ = 0;
  check_at_ = stalls_at_ = TimePoint::max();
}

}  // namespace hora
