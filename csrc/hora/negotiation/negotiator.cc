// Example: rank 0 is the root, with the children 1 and 3. Rank 2 is the child of rank 1. The ranks
// submit the operations x and y in different orders.
//
//   event                     message
//   ranks 0 and 1 submit x    none: rank 1 still waits for rank 2
//   rank 2 submits y          2 -> 1: Readiness {y}
//   rank 3 submits y and x    3 -> 0: Readiness {y, x}
//   rank 2 submits x          2 -> 1: Readiness {x}
//   rank 1 has x from both    1 -> 0: Readiness {x}, one request for ranks 1 and 2
//   rank 0 has x from all     0 -> 1, 0 -> 3, and then 1 -> 2: Agreement 1 {x}
//
// All ranks execute x, although ranks 2 and 3 submitted y first. Once ranks 0 and 1 submit y,
// agreement 2 follows in the same way. If the requests for a name differ, the agreement holds an
// error instead, so all ranks fail at the same position.
//
// Every rank stores the response for x in the same slot of its cache when it applies agreement 1.
// In the next training step, each message about x is therefore only the bit of that slot.
#include "hora/negotiation/negotiator.h"

#include <algorithm>
#include <bit>
#include <memory>
#include <utility>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"
#include "hora/negotiation/request_validator.h"
#include "hora/wire/limits.h"

namespace hora {
namespace {

std::vector<RankRange> ContributorsOf(const TreePosition& position) {
  std::vector<RankRange> contributors = {{position.rank, position.rank + 1}};
  for (const int child : position.children) contributors.push_back(position.SubtreeOf(child));
  return contributors;
}

// Resets the fields that must not cause a mismatch: those that this kind of operation ignores, and
// the device index, which is local to each rank.
void Normalize(OpParams& params) {
  params.device.index = 0;
  if (params.kind == OpKind::kJoin) params = {.kind = OpKind::kJoin};
  const OpTraits traits = TraitsOf(params.kind);
  if (!traits.reduces) {
    params.reduce_op = ReduceOp::kSum;
    params.prescale = params.postscale = 1.0;
  }
  if (!traits.has_root) params.root_rank = -1;
  if (!traits.has_tensors) params.priority = 0;
  if (!traits.has_uneven_rows()) return;
  const auto clear_rows = [](Shape& shape) {
    if (shape.rank() >= 1 && shape.dim(0) != 0) shape = shape.WithFirstDim(0);
  };
  clear_rows(params.shape);
  for (TensorSpec& tensor : params.rest) clear_rows(tensor.shape);
}

// Converts one rank's request into a variant, moving its parameters.
RequestVariant VariantOf(Request& request, int rank) {
  RequestVariant variant{
      .params = std::move(request.params), .ranks = RankSet::Of(rank), .needs = request.needs};
  variant.first_dims.reserve(request.first_dims.size());
  for (const std::int64_t rows : request.first_dims) variant.first_dims.push_back({rank, rows});
  return variant;
}

// Returns whether first_dims has at most one entry per rank, in ascending rank order.
bool HasValidSplits(const RequestVariant& variant) {
  int previous = -1;
  return std::ranges::all_of(variant.first_dims, [&](const RankRows& split) {
    return std::exchange(previous, split.rank) < split.rank && variant.ranks.Contains(split.rank);
  });
}

// Returns whether first_dims has one entry per rank and tensor, in ascending rank order.
bool HasRowsPerTensor(const RequestVariant& variant) {
  const std::size_t tensors = variant.params.tensor_count();
  const auto& rows = variant.first_dims;
  if (rows.size() != static_cast<std::size_t>(variant.ranks.count()) * tensors) return false;
  std::size_t next = 0;
  for (const int rank : variant.ranks.ranks()) {
    for (std::size_t tensor = 0; tensor < tensors; ++tensor) {
      if (rows[next++].rank != rank) return false;
    }
  }
  return true;
}

bool HasValidFirstDims(const RequestVariant& variant) {
  switch (TraitsOf(variant.params.kind).rows) {
    case OpTraits::Rows::kEqual:
      return variant.first_dims.empty();
    case OpTraits::Rows::kPerTensor:
      return HasRowsPerTensor(variant);
    case OpTraits::Rows::kSplits:
      return HasValidSplits(variant);
  }
  return false;
}

template <class... Args>
Status Violation(fmt::format_string<Args...> format, Args&&... args) {
  return Error(StatusCode::kInternal, format, std::forward<Args>(args)...);
}

Status UnknownLastRank(const LastArrival& last) {
  return Violation("unknown rank {} arrived last", last.rank);
}

}  // namespace

bool NegotiatorActions::empty() const {
  return send.empty() && execute.empty() && stalled.empty() && reject.empty() && failure.ok();
}

void NegotiatorActions::clear() {
  send.clear();
  execute.clear();
  agreement_ends.clear();
  tunings.clear();
  stalled.clear();
  reject.clear();
  failure = Status::Ok();
}

Negotiator::Negotiator(NegotiatorOptions options)
    : position_(std::move(options.position)),
      limits_(options.stall_warning, options.stall_abort),
      global_ranks_(std::move(options.global_ranks)),
      stall_advice_(std::move(options.stall_advice)),
      earliest_stall_start_(std::move(options.earliest_stall_start)),
      contributors_(ContributorsOf(position_)),
      max_batch_bytes_(options.max_batch_bytes),
      seen_by_(contributors_.size()),
      arrivals_(position_.rank, contributors_.size()),
      table_(contributors_),
      cache_(options.cache_capacity),
      stalls_(limits_) {}

void Negotiator::Submit(const Request& request, TimePoint now, TensorEntry* entry,
                        std::uint32_t call_us) {
  now_ = now;
  arrivals_.AddOwn(call_us);
  if (failed()) return actions_.reject.push_back({request.name, failure_, entry});
  if (closed()) return Reject(request.name, OpText(request), entry);
  const int slot = cache_.Find(request.name);
  if (slot < 0 || !cache_.Matches(slot, request, position_.rank)) {
    return SubmitUncached(request, slot, now, entry);
  }
  // A request that equals a cached response is already valid and normalized.
  pending_.Add(request, slot, now, entry);
  if (Status status = CollectSlot(0, slot, sequence_); !status.ok())
    FailOnViolation(position_.rank, status);
}

int Negotiator::FindSlotIfIdle(const Request& request) {
  if (failed() || closed() || pending_.size() != 0) return -1;
  const int slot = cache_.Find(request.name);
  if (slot < 0 || cache_.Matches(slot, request, position_.rank)) return slot;
  Request normalized = request;
  Normalize(normalized.params);
  return cache_.Matches(slot, normalized, position_.rank) ? slot : -1;
}

void Negotiator::SubmitUncached(Request request, int slot, TimePoint now, TensorEntry* entry) {
  Status status = CheckRequest(request);
  if (status.ok() &&
      request.first_dims.size() * static_cast<std::size_t>(position_.size) > kMaxRows) {
    status =
        BadRequest(request, "{} tensors on each of {} ranks are too many for one group; split it",
                   request.params.tensor_count(), position_.size);
  }
  if (!status.ok()) {
    return actions_.reject.push_back({std::move(request.name), std::move(status), entry});
  }
  const bool joins = request.params.kind == OpKind::kJoin;
  std::string cause = joins ? std::move(request.params.call) : std::string();
  Normalize(request.params);
  const bool repeats = slot >= 0 && cache_.Matches(slot, request, position_.rank);
  // Record the slot even if a mismatch with other ranks forces a full request.
  pending_.Add(request, slot, now, entry);
  if (joins) AddJoined({position_.rank, std::move(cause)});
  if (repeats) {
    status = CollectSlot(0, slot, sequence_);
  } else {
    RequestVariant variant = VariantOf(request, position_.rank);
    status = CollectRequest(0, {std::move(request.name), {std::move(variant)}});
  }
  if (!status.ok()) FailOnViolation(position_.rank, status);
}

void Negotiator::Receive(int neighbor, ControlMessage message, TimePoint now) {
  if (failed()) return;
  now_ = now;
  const bool from_parent = neighbor == position_.parent && !is_root();
  if (!from_parent && ContributorOf(neighbor) < 0) {
    return FailOnViolation(neighbor, Violation("it is not a neighbor in the control tree"));
  }
  std::visit(
      [&](auto& body) {
        using Body = std::decay_t<decltype(body)>;
        constexpr bool up = std::is_same_v<Body, Readiness> || std::is_same_v<Body, Joined> ||
                            std::is_same_v<Body, StallReport>;
        constexpr bool both = std::is_same_v<Body, hora::Leave> || std::is_same_v<Body, Abort>;
        if (!both && up == from_parent) {
          return FailOnViolation(
              neighbor, Violation("{}", up ? "a parent sent a message that only a child may send"
                                           : "a child sent a message that only a parent may send"));
        }
        // After shutdown only an abort still matters.
        if (closed() && !std::is_same_v<Body, Abort>) return;
        On(neighbor, std::move(body), now);
      },
      message);
}

void Negotiator::On(int child, Readiness readiness, TimePoint) {
  const int contributor = ContributorOf(child);
  std::uint64_t& seen = seen_by_[static_cast<std::size_t>(contributor)];
  if (readiness.agreements_seen < seen || readiness.agreements_seen > sequence_) {
    return FailOnViolation(child, Violation("it reports {} agreements seen; expected {} to {}",
                                            readiness.agreements_seen, seen, sequence_));
  }
  if (readiness.last.rank >= position_.size)
    return FailOnViolation(child, UnknownLastRank(readiness.last));
  seen = readiness.agreements_seen;
  arrivals_.AddChild(contributor, readiness.last);
  Status status = CollectSlots(contributor, readiness.cached, seen);
  for (SubtreeRequest& request : readiness.requests) {
    if (!status.ok()) break;
    status = CollectSubtree(contributor, std::move(request), seen);
  }
  if (!status.ok()) return FailOnViolation(child, status);
  if (history_.size() > 0) {
    history_.Forget(*std::min_element(seen_by_.begin() + 1, seen_by_.end()));
  }
}

void Negotiator::On(int parent, Agreement agreement, TimePoint) {
  if (agreement.sequence != sequence_ + 1) {
    return FailOnViolation(
        parent, Violation("agreement {} follows agreement {}", agreement.sequence, sequence_));
  }
  if (agreement.last.rank >= position_.size)
    return FailOnViolation(parent, UnknownLastRank(agreement.last));
  Broadcast(agreement, false);
  if (Status status = Apply(std::move(agreement)); !status.ok()) FailOnViolation(parent, status);
}

void Negotiator::On(int neighbor, hora::Leave leave, TimePoint) {
  if (neighbor == position_.parent) {
    if (leave.rank >= position_.size) {
      return FailOnViolation(neighbor, Violation("shutdown of unknown rank {}", leave.rank));
    }
    return CloseBy(leave.rank);
  }
  const auto contributor = static_cast<std::size_t>(ContributorOf(neighbor));
  if (!contributors_[contributor].Contains(leave.rank)) {
    return FailOnViolation(neighbor, Violation("shutdown of rank {}, outside its subtree",
                                               ToGlobalRank(leave.rank, global_ranks_)));
  }
  if (is_root()) return CloseBy(leave.rank);
  ReportReadiness();
  ToParent(leave, true);
}

void Negotiator::On(int neighbor, Abort abort, TimePoint) {
  PropagateAbort(std::move(abort), neighbor);
}

Status Negotiator::CollectSlots(int contributor, const SlotSet& slots,
                                std::uint64_t agreements_seen) {
  const auto& words = slots.words();
  const auto& expanded = table_.expanded().words();
  bool is_fast_path = agreements_seen >= history_.last_change() && cache_.ContainsAll(slots) &&
                      table_.joined().empty();
  for (std::size_t i = 0; is_fast_path && i < std::min(words.size(), expanded.size()); ++i) {
    is_fast_path = (words[i] & expanded[i]) == 0;
  }
  if (is_fast_path) return table_.AddSlots(contributor, slots);
  for (const int slot : slots.ranks()) {
    Status status = CollectSlot(contributor, slot, agreements_seen);
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

Status Negotiator::CollectSlot(int contributor, int slot, std::uint64_t agreements_seen) {
  const auto [meaning, evicted] = history_.Find(slot, agreements_seen);
  if (meaning == SlotHistory::Meaning::kEvicted) {
    return CollectRequest(contributor, table_.Repeat(contributor, *evicted));
  }
  if (meaning == SlotHistory::Meaning::kNone || !cache_.Contains(slot)) {
    return Violation("cache slot {} is empty after {} agreements", slot, agreements_seen);
  }
  if (table_.IsExpanded(slot) || !table_.joined().empty()) {
    return CollectRequest(contributor, table_.Repeat(contributor, cache_.at(slot)));
  }
  return table_.AddSlot(contributor, slot);
}

Status Negotiator::CollectRequest(int contributor, SubtreeRequest request) {
  const int slot = cache_.Find(request.name);
  if (slot >= 0 && !table_.IsExpanded(slot)) table_.Expand(slot, cache_.at(slot));
  return table_.AddRequest(contributor, std::move(request));
}

// Validates and adds a child's request. The request may omit ranks that have joined.
Status Negotiator::CollectSubtree(int contributor, SubtreeRequest request,
                                  std::uint64_t agreements_seen) {
  const RankSet subtree = contributors_[static_cast<std::size_t>(contributor)].ToSet();
  const bool joins = request.name == kJoinName;
  RankSet ranks;
  int count = 0;
  for (const RequestVariant& variant : request.variants) {
    ranks.Add(variant.ranks);
    count += variant.ranks.count();
    if (!HasValidFirstDims(variant) || (variant.params.kind == OpKind::kJoin) != joins) {
      return Violation("invalid first dimensions or kind of {}", Quoted(request.name));
    }
  }
  const bool is_complete = count == ranks.count() && ranks == subtree;
  if (is_complete && !joins) return CollectRequest(contributor, std::move(request));
  RankSet omitted = subtree;
  omitted.Remove(ranks);
  const bool outdated = agreements_seen < join_ended_at_ && !omitted.empty();
  if (!outdated) omitted.Remove(table_.joined());
  RankSet outside = ranks;
  outside.Remove(subtree);
  const bool may_omit = !joins && (outdated || omitted.empty());
  const bool is_valid =
      is_complete || (!ranks.empty() && count == ranks.count() && outside.empty() && may_omit);
  if (!is_valid) {
    return Violation("{} is requested for {}, not once for each of {}", Quoted(request.name),
                     RanksText(ranks, global_ranks_), RanksText(subtree, global_ranks_));
  }
  RankSet unannounced = subtree;
  unannounced.Remove(table_.joined());
  if (joins && !unannounced.empty()) {
    return Violation("no join was announced for {}", RanksText(unannounced, global_ranks_));
  }
  // The child will withdraw this request when it receives the end of the join.
  if (outdated) return Status::Ok();
  return CollectRequest(contributor, std::move(request));
}

void Negotiator::Decide() {
  while (table_.has_ready()) {
    Agreement agreement{.sequence = sequence_ + 1, .cached = table_.TakeSlots()};
    for (SubtreeRequest& request : table_.TakeRequests(max_batch_bytes_)) {
      Response response = hora::Decide(std::move(request), position_.size, global_ranks_);
      if (response.params.kind == OpKind::kJoin) response.params.root_rank = last_joined_;
      if (!join_cause_.empty() && !response.absent.empty()) {
        response.error =
            Error(StatusCode::kMismatch, "{}: {}",
                  OpText(response.params.kind, response.name, response.params.call), join_cause_);
        response.first_dims.clear();
      }
      agreement.responses.push_back(std::move(response));
    }
    agreement.last = arrivals_.Last();
    agreement.tuning = std::exchange(next_tuning_, std::nullopt);
    Broadcast(agreement, false);
    if (Status status = Apply(std::move(agreement)); !status.ok()) {
      return FailOnViolation(position_.rank, status);
    }
  }
}

void Negotiator::ReportReadiness() {
  while (table_.has_ready()) {
    SlotSet cached = table_.TakeSlots();
    ToParent(Readiness{sequence_, std::move(cached), table_.TakeRequests(max_batch_bytes_),
                       arrivals_.Last()},
             false);
  }
}

Status Negotiator::Apply(Agreement agreement) {
  sequence_ = agreement.sequence;
  const std::size_t first = actions_.execute.size();
  if (!table_.AgreeSlots(agreement.cached)) {
    return Violation("it agrees on a cache slot that was not reported ready");
  }
  if (agreement.tuning) actions_.tunings.push_back({actions_.execute.size(), *agreement.tuning});
  const auto& words = agreement.cached.words();
  for (std::size_t i = 0; i < words.size(); ++i) {
    for (std::uint64_t rest = words[i]; rest != 0; rest &= rest - 1) {
      const int slot = static_cast<int>(i) * 64 + std::countr_zero(rest);
      cache_.Touch(slot);
      if (stalls_.size() != 0) stalls_.CloseCase(cache_.at(slot).name);
      actions_.execute.push_back({cache_.shared(slot), pending_.TakeSlot(slot)});
    }
  }
  for (Response& response : agreement.responses) {
    if (Status status = Apply(std::move(response)); !status.ok()) return status;
  }
  actions_.agreement_ends.push_back(
      {actions_.execute.size(), actions_.send.size(), agreement.last});
  if (!table_.joined().empty()) RenewJoin();
  RenewCalls(std::span(actions_.execute).subspan(first));
  return Status::Ok();
}

Status Negotiator::Apply(Response response) {
  const OpKind kind = response.params.kind;
  const bool has_rows =
      response.error.ok() && NegotiatesRows(kind, /*has_splits=*/!response.first_dims.empty());
  const auto size = static_cast<std::size_t>(position_.size);
  if (response.first_dims.size() != (has_rows ? size * response.params.tensor_count() : 0)) {
    return Violation("invalid first dimensions of {}", Quoted(response.name));
  }
  const bool joins = kind == OpKind::kJoin;
  const bool has_valid_root =
      response.params.root_rank >= 0 && response.params.root_rank < position_.size;
  RankSet unknown_ranks = response.absent;
  if (!unknown_ranks.empty()) unknown_ranks.Remove(RankSet::AllOf(position_.size));
  if (!unknown_ranks.empty() || (joins && !has_valid_root)) {
    return Violation("invalid ranks of {}", Quoted(response.name));
  }
  const int slot = cache_.Find(response.name);
  if (!table_.AgreeName(response.name, slot, response.absent)) {
    return Violation("it agrees on {}, which was not reported ready", Quoted(response.name));
  }
  const auto shared = std::make_shared<const Response>(std::move(response));
  const bool takes_part = !shared->absent.Contains(position_.rank);
  TensorEntry* const entry = takes_part ? pending_.Take(shared->name, slot) : nullptr;
  actions_.execute.push_back({shared, entry});
  stalls_.CloseCase(shared->name);
  if (joins) {
    // The root agrees on a join last, so no operation follows it in its agreement.
    join_ended_at_ = sequence_;
    join_cause_.clear();
    table_.EndJoin();
  } else if (!shared->absent.empty()) {
    // A response with absent ranks is not cached, because it will not repeat.
  } else if (shared->error.ok()) {
    CacheResponse(shared);
  } else if (slot >= 0) {
    cache_.Erase(slot);
    history_.Changed(slot, sequence_);
  }
  return Status::Ok();
}

void Negotiator::CacheResponse(const SharedResponse& response) {
  auto [slot, evicted] = cache_.Insert(response);
  if (slot < 0) return;
  history_.Changed(slot, sequence_);
  if (evicted == nullptr) return;
  // Convert the evicted name's cache bits to requests, so that no rank has to submit again. This
  // covers the bits already received and those that children have yet to deliver.
  table_.Expand(slot, *evicted);
  table_.ForgetSlot(slot);
  pending_.SlotEvicted(slot);
  if (!position_.children.empty()) history_.Evicted(slot, sequence_, std::move(evicted));
}

void Negotiator::Leave() {
  if (failed() || closed()) return;
  if (is_root()) return CloseBy(position_.rank);
  ReportReadiness();
  ToParent(hora::Leave{position_.rank}, true);
  if (pending_.size() == 0) CloseBy(position_.rank);
}

void Negotiator::CloseBy(int rank) {
  if (is_root()) Decide();
  if (failed()) return;
  Broadcast(hora::Leave{rank}, true);
  closed_by_ = rank;
  for (const auto& record : pending_.records()) {
    Reject(record.name, OpText(record.kind, record.name, record.call), record.entry);
  }
  pending_.Clear();
  table_.Clear();
  stalls_.Clear();
  stall_reports_.clear();
}

void Negotiator::Reject(const std::string& name, std::string_view op_text, TensorEntry* entry) {
  Status status =
      closed_by_ == position_.rank
          ? Error(StatusCode::kShutDown,
                  "this rank has shut down while {} was waiting for other ranks", op_text)
          : Error(
                StatusCode::kShutDown,
                "rank {} has shut down while {} was waiting for it. Let every rank submit the same "
                "operations before it shuts down.",
                ToGlobalRank(closed_by_, global_ranks_), op_text);
  actions_.reject.push_back({name, std::move(status), entry});
}

void Negotiator::Fail(Status status) { PropagateAbort({position_.rank, std::move(status)}, -1); }

void Negotiator::Take(NegotiatorActions& actions) {
  if (!failed()) {
    if (is_root()) {
      Decide();
    } else {
      ReportReadiness();
      for (StallReport& report : stall_reports_) ToParent(std::move(report), true);
      stall_reports_.clear();
    }
  }
  arrivals_.EndRound();
  actions.clear();
  // Swap field by field: std::swap would construct a temporary for every operation.
  auto& [send, execute, agreement_ends, tunings, stalled, reject, failure] = actions;
  send.swap(actions_.send);
  execute.swap(actions_.execute);
  agreement_ends.swap(actions_.agreement_ends);
  tunings.swap(actions_.tunings);
  stalled.swap(actions_.stalled);
  reject.swap(actions_.reject);
  if (!actions_.failure.ok()) std::swap(failure, actions_.failure);
}

void Negotiator::Broadcast(const ControlMessage& message, bool urgent) {
  for (const int child : position_.children) actions_.send.push_back({child, message, urgent});
}

void Negotiator::ToParent(ControlMessage message, bool urgent) {
  actions_.send.push_back({position_.parent, std::move(message), urgent});
}

void Negotiator::FailOnViolation(int neighbor, const Status& cause) {
  Fail(Error(StatusCode::kInternal, "rank {}: negotiation protocol violation by rank {}: {}",
             ToGlobalRank(position_.rank, global_ranks_), ToGlobalRank(neighbor, global_ranks_),
             cause.message()));
}

void Negotiator::PropagateAbort(Abort abort, int except) {
  if (failed()) return;
  failure_ = abort.status;
  actions_.failure = abort.status;
  for (const int child : position_.children) {
    if (child != except) actions_.send.push_back({child, abort, true});
  }
  if (!is_root() && position_.parent != except) ToParent(std::move(abort), true);
}

int Negotiator::ContributorOf(int neighbor) const {
  const auto& children = position_.children;
  const auto found = std::lower_bound(children.begin(), children.end(), neighbor);
  if (found == children.end() || *found != neighbor) return -1;
  return static_cast<int>(found - children.begin()) + 1;
}

}  // namespace hora
