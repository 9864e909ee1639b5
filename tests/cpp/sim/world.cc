#include "sim/world.h"

#include <algorithm>
#include <array>
#include <tuple>
#include <utility>

#include "hora/base/format.h"
#include "hora/wire/serialization.h"

namespace hora::sim {
namespace {

constexpr std::array kSizes = {2, 3, 4, 5, 7, 8, 16, 33, 64, 128, 256, 1024};
// Much longer than a simulation without missing ranks takes.
constexpr Duration kStallWarning = std::chrono::seconds(100);
constexpr Duration kStallAbort = std::chrono::seconds(300);
constexpr int kSerializeOneIn = 8;  // share of the messages that are also serialized

TimePoint At(std::int64_t us) { return TimePoint(std::chrono::microseconds(us)); }

}  // namespace

WorldOptions WorldOptions::FromSeed(std::uint64_t seed, int max_size) {
  Random random(Mix(seed, 0x0971));
  WorldOptions options;
  int size = random.Pick(kSizes);
  while (size > max_size) size = random.Pick(kSizes);
  // Large simulations are slow, and more names add little coverage to them.
  const int budget = size > 200 ? 12 : size > 50 ? 60 : 400;
  options.workload.seed = seed;
  options.workload.size = size;
  options.workload.names = random.Between(1, std::min(budget / 2, 40));
  options.workload.rounds = random.Between(2, std::max(2, budget / options.workload.names));
  options.workload.change_one_in = random.Pick(std::array{0, 2, 5, 20});
  options.workload.disagree_one_in = random.Pick(std::array{0, 0, 3, 15});
  options.fan_out = random.Between(2, 16);
  options.cache_capacity =
      static_cast<std::uint32_t>(random.Pick(std::array{0, 1, 2, 3, 4, 8, 64}));
  options.lockstep = random.OneIn(3);
  options.max_delay_us = random.Pick(std::array{1, 10, 100, 5000});
  options.max_think_us = random.Pick(std::array{1, 10, 100, 1000});
  options.early_shutdowns = random.OneIn(3) ? random.Between(1, std::min(size, 3)) : 0;
  options.retunes = random.OneIn(2);
  return options;
}

WorldOptions WorldOptions::JoinFromSeed(std::uint64_t seed, int max_size) {
  WorldOptions options = FromSeed(seed, max_size);
  Random random(Mix(seed, 0x1017));
  options.joins = random.Between(1, std::min(options.workload.rounds, 4));
  options.workload.rounds -= options.workload.rounds % options.joins;
  options.lockstep = false;
  if (random.OneIn(2)) options.early_shutdowns = 0;
  return options;
}

WorldOptions WorldOptions::BoundedFromSeed(std::uint64_t seed, int max_size) {
  const bool joins = Mix(seed, 0xB07D) % 2 == 0;
  WorldOptions options = joins ? JoinFromSeed(seed, max_size) : FromSeed(seed, max_size);
  Random random(Mix(seed, 0xB0DE));
  options.batch_bytes = static_cast<std::size_t>(random.Pick(std::array{1, 100, 500}));
  options.link_capacity = random.Between(1, 3);
  return options;
}

WorldOptions WorldOptions::StallFromSeed(std::uint64_t seed, int max_size) {
  WorldOptions options = FromSeed(seed, max_size);
  options.early_shutdowns = 0;
  options.missing_ranks = Random(Mix(seed, 0xAB5E)).Between(1, options.workload.size - 1);
  return options;
}

std::string WorldOptions::ToString() const {
  return fmt::format(
      "{} ranks, fan-out {}, cache of {}, {} names × {} rounds{}, change 1/{}, disagree 1/{}, "
      "delay {} µs, think {} µs, {} leave, {} absent, {} joins, batches of {} bytes, links for {}",
      workload.size, fan_out, cache_capacity, workload.names, workload.rounds,
      lockstep ? " in lockstep" : "", workload.change_one_in, workload.disagree_one_in,
      max_delay_us, max_think_us, early_shutdowns, missing_ranks, joins, batch_bytes,
      link_capacity);
}

World::World(WorldOptions options)
    : options_(options),
      random_(Mix(options.workload.seed, 0x3017)),
      workload_(options.workload),
      ledger_(options.workload.size) {
  const int size = options_.workload.size;
  const int total = workload_.names() * workload_.rounds();
  for (int rank = 0; rank < size; ++rank) {
    Rank& state = ranks_.emplace_back();
    state.negotiator = std::make_unique<Negotiator>(
        NegotiatorOptions{.position = TreePosition::Of(rank, size, options_.fan_out),
                          .cache_capacity = options_.cache_capacity,
                          .max_batch_bytes = options_.batch_bytes,
                          .stall_warning = kStallWarning,
                          .stall_abort = kStallAbort});
    state.program = {.next_round = std::vector<int>(static_cast<std::size_t>(workload_.names())),
                     .left_to_submit = total,
                     .think_us = random_.Between(1, options_.max_think_us)};
    if (options_.joins > 0) BeginEpoch(rank);
    Schedule(EventKind::kSubmit, rank, random_.Below(options_.max_think_us));
  }
  for (int i = 0; i < options_.early_shutdowns; ++i) {
    of(random_.Below(size)).program.leave_after = random_.Below(total + 1);
  }
  for (int absent = 0; absent < options_.missing_ranks;) {
    Program& program = of(random_.Below(size)).program;
    if (program.absent) continue;
    program.absent = true;
    --program.left_to_submit;
    ++absent;
  }
}

std::string World::Run() {
  while (!events_.empty() && ledger_.ok()) {
    const Event event = events_.top();
    events_.pop();
    now_us_ = event.at;
    ++events_done_;
    if (of(event.rank).batch.blocked) {
      of(event.rank).batch.deferred.push_back(event);
      continue;
    }
    switch (event.kind) {
      case EventKind::kSubmit:
        Submit(event.rank);
        break;
      case EventKind::kDeliver:
        Deliver(event.rank, event.from);
        break;
      case EventKind::kProgress:
        Progress(event.rank);
        break;
      case EventKind::kTick:
        Tick(event.rank);
        break;
    }
    if (options_.link_capacity != 0) ResumeBlockedRanks();
  }
  for (int rank = 0; rank < options_.workload.size && ledger_.ok(); ++rank) {
    if (of(rank).batch.blocked) ledger_.Violation(fmt::format("rank {} is blocked forever", rank));
  }
  if (ledger_.ok()) ledger_.Finish();
  if (ledger_.ok() && options_.missing_ranks == 0) CheckCounts();
  if (ledger_.ok() && options_.missing_ranks > 0) CheckStalls();
  return ledger_.violation();
}

void World::Schedule(EventKind kind, int rank, std::int64_t delay, int from) {
  events_.push({now_us_ + delay, random_.Next(), kind, rank, from});
}

void World::Submit(int rank) {
  Rank& state = of(rank);
  Program& program = state.program;
  if (state.leaving || state.exited || state.negotiator->closed()) return;
  if (program.leave_after >= 0 && program.submitted >= program.leave_after) return Leave(rank);
  if (program.joined) {
    if (program.late == 0) return;
    --program.late;
  } else if (program.left_to_submit == 0) {
    const bool joins = program.epoch < options_.joins;
    return joins ? Join(rank) : void();
  }
  const int name = ChooseName(rank);
  if (name < 0) {
    state.asleep = true;
    return;
  }
  if (program.joined) {
    ++late_;
  } else {
    --program.left_to_submit;
  }
  SubmitName(rank, name);
}

void World::SubmitName(int rank, int name) {
  Rank& state = of(rank);
  Program& program = state.program;
  Request request =
      workload_.MakeRequest(name, program.next_round[static_cast<std::size_t>(name)]++, rank);
  ++program.submitted;
  ledger_.Submitted(rank, request);
  state.negotiator->Submit(std::move(request), At(now_us_));
  WakeSubmitter(rank);
  Schedule(EventKind::kProgress, rank, random_.Below(program.think_us));
}

void World::Join(int rank) {
  Rank& state = of(rank);
  state.program.joined = true;
  if (rank == 0) ledger_.RootReceivedJoin(rank);
  // After the last epoch, no other rank would match a late submission.
  const bool more = state.program.epoch + 1 < options_.joins;
  state.program.late = more && random_.OneIn(3) ? random_.Between(1, 3) : 0;
  Request request{.name = std::string(kJoinName), .params = {.kind = OpKind::kJoin}};
  ledger_.Submitted(rank, request);
  state.negotiator->Submit(std::move(request), At(now_us_));
  WakeSubmitter(rank);
  Schedule(EventKind::kProgress, rank, random_.Below(state.program.think_us));
}

int World::EndOfEpoch(int epoch) const {
  return options_.joins == 0 ? workload_.rounds()
                             : workload_.rounds() / options_.joins * (epoch + 1);
}

// A rank with less work joins early. One rank per epoch submits everything, so every round runs.
void World::BeginEpoch(int rank) {
  Program& program = of(rank).program;
  program.joined = false;
  program.left_to_submit = 0;
  if (program.epoch == options_.joins) return;
  const int first = program.epoch == 0 ? 0 : EndOfEpoch(program.epoch - 1);
  for (int name = 0; name < workload_.names(); ++name) {
    // A late submission of the previous epoch counts as the first round of this epoch.
    const bool pending = ledger_.IsPending(rank, workload_.NameOf(name));
    program.next_round[static_cast<std::size_t>(name)] = first + (pending ? 1 : 0);
    program.left_to_submit += EndOfEpoch(program.epoch) - first - (pending ? 1 : 0);
  }
  const auto full_work_rank = Mix(options_.workload.seed, 0xD117, program.epoch) %
                              static_cast<std::uint64_t>(options_.workload.size);
  const bool does_all = full_work_rank == static_cast<std::uint64_t>(rank) || random_.OneIn(4);
  if (!does_all) program.left_to_submit = random_.Below(program.left_to_submit + 1);
}

void World::Executed(int rank, const Response& response) {
  ledger_.Executed(rank, response);
  if (response.name != kJoinName) return;
  ++of(rank).program.epoch;
  BeginEpoch(rank);
  WakeSubmitter(rank);
}

// Returns a random name that is due and not pending, or -1. Ranks thus submit in unrelated orders.
int World::ChooseName(int rank) {
  const int names = workload_.names();
  const int first = random_.Below(names);
  for (int i = 0; i < names; ++i) {
    const int name = (first + i) % names;
    if (IsDue(rank, name) && !ledger_.IsPending(rank, workload_.NameOf(name))) return name;
  }
  return -1;
}

bool World::IsDue(int rank, int name) {
  const Program& program = of(rank).program;
  const int round = program.next_round[static_cast<std::size_t>(name)];
  if (program.absent && name == 0 && round == workload_.rounds() - 1) return false;
  if (options_.lockstep) return round == program.round;
  return round < EndOfEpoch(std::min(program.epoch, options_.joins - 1));
}

void World::Leave(int rank) {
  of(rank).leaving = true;
  of(rank).negotiator->Leave();
  Schedule(EventKind::kProgress, rank, random_.Below(of(rank).program.think_us));
}

void World::Deliver(int rank, int from) {
  Edge& edge = EdgeOf(from, rank);
  ControlMessage message = std::move(edge.in_flight.front());
  edge.in_flight.pop_front();
  if (of(rank).exited) return;
  if (random_.OneIn(kSerializeOneIn)) {
    std::vector<std::byte> frame;
    if (!Encode(message, frame).ok()) ledger_.Violation("a message cannot be encoded");
    Result<ControlMessage> decoded = Decode(frame);
    if (!decoded || !(*decoded == message)) {
      return ledger_.Violation("a message changed in a serialization round trip");
    }
    message = std::move(*decoded);
  }
  if (const auto* joined = std::get_if<Joined>(&message); joined != nullptr && rank == 0) {
    ledger_.RootReceivedJoin(joined->rank);
  }
  of(rank).negotiator->Receive(from, std::move(message), At(now_us_));
  if (of(rank).progress_due) return;
  of(rank).progress_due = true;
  Schedule(EventKind::kProgress, rank, random_.OneIn(2) ? 0 : random_.Below(options_.max_delay_us));
}

void World::Progress(int rank) {
  Rank& state = of(rank);
  state.progress_due = false;
  if (state.exited) return;
  if (rank == 0 && options_.retunes && random_.OneIn(8)) {
    requested_tuning_ = {.fusion_threshold_bytes = random_.Next()};
    state.negotiator->Retune(*requested_tuning_);
  }
  state.negotiator->Take(state.batch.actions);
  state.batch.sent_messages = state.batch.agreement = state.batch.executed = 0;
  if (rank == 0) CheckTuning();
  RunActions(rank);
}

// A requested tuning applies from the next agreement. Early shutdowns are exempt, because they can
// trigger an agreement before the request.
void World::CheckTuning() {
  const NegotiatorActions& actions = of(0).batch.actions;
  const auto& tunings = actions.tunings;
  if (!requested_tuning_ && !tunings.empty())
    ledger_.Violation("the root applies an unrequested tuning");
  if (!requested_tuning_ || actions.agreement_ends.empty() || options_.early_shutdowns > 0) return;
  const bool holds =
      tunings.size() == 1 && tunings[0].first == 0 && tunings[0].tuning == *requested_tuning_;
  if (!holds) ledger_.Violation("the root's tuning is not in its next agreement");
  requested_tuning_.reset();
}

void World::Tick(int rank) {
  of(rank).tick_at_us = kNever;
  of(rank).negotiator->Tick(At(now_us_));
  Progress(rank);
}

void World::ScheduleTick(int rank) {
  const TimePoint deadline = of(rank).negotiator->NextDeadline();
  if (deadline == TimePoint::max()) return;
  const auto at_us =
      std::chrono::ceil<std::chrono::microseconds>(deadline.time_since_epoch()).count();
  if (at_us >= of(rank).tick_at_us) return;
  of(rank).tick_at_us = at_us;
  Schedule(EventKind::kTick, rank, std::max<std::int64_t>(at_us - now_us_, 0));
}

// Runs the actions in the engine's order. Called repeatedly while the rank is blocked.
void World::RunActions(int rank) {
  Rank& state = of(rank);
  state.batch.blocked = !SendAndExecute(rank);
  if (state.batch.blocked) return;
  NegotiatorActions& actions = state.batch.actions;
  if (state.batch.executed != actions.execute.size()) {
    ledger_.Violation("a response belongs to no agreement");
  }
  for (const auto& [name, status, entry] : actions.reject) ledger_.Rejected(rank, name, status);
  for (StallSummary& summary : actions.stalled) state.stalls.push_back(std::move(summary));
  if (!actions.failure.ok()) {
    const bool expected = options_.missing_ranks > 0 &&
                          actions.failure.code() == StatusCode::kStalled && state.failure.ok();
    if (!expected) {
      ledger_.Violation(fmt::format("rank {} fails: {}", rank, actions.failure.ToString()));
    }
    state.failure = actions.failure;
    ledger_.Failed(rank, actions.failure);
  }
  if (!actions.execute.empty()) {
    ledger_.Cached(rank, state.negotiator->agreement_count(), state.negotiator->cache());
  }
  const bool round_done = state.negotiator->pending_count() == 0 && ChooseName(rank) < 0;
  if (options_.lockstep && round_done) ++state.program.round;
  if (state.asleep) WakeSubmitter(rank);
  // As soon as its shutdown has taken effect, a rank's process ends.
  if (state.leaving && state.negotiator->closed()) state.exited = true;
  if (options_.missing_ranks > 0) ScheduleTick(rank);
}

// Returns false if the rank blocks on other ranks.
bool World::SendAndExecute(int rank) {
  Rank& state = of(rank);
  const auto& ends = state.batch.actions.agreement_ends;
  for (; state.batch.agreement < ends.size(); ++state.batch.agreement) {
    const auto& end = ends[state.batch.agreement];
    const bool is_last = state.batch.agreement + 1 == ends.size();
    if (!SendUpTo(rank, is_last ? state.batch.actions.send.size() : end.send)) return false;
    if (!Execute(rank, end.execute)) return false;
    ledger_.AgreementEnded(rank);
  }
  return SendUpTo(rank, state.batch.actions.send.size());
}

bool World::SendUpTo(int rank, std::size_t end) {
  Rank& state = of(rank);
  for (; state.batch.sent_messages < end; ++state.batch.sent_messages) {
    auto& outgoing = state.batch.actions.send[state.batch.sent_messages];
    // Messages to the parent are queued if the link is full, so they never block.
    const bool is_bounded = options_.link_capacity != 0 && outgoing.neighbor > rank;
    const std::size_t in_flight = EdgeOf(rank, outgoing.neighbor).in_flight.size();
    if (is_bounded && in_flight >= static_cast<std::size_t>(options_.link_capacity)) return false;
    Send(rank, outgoing);
  }
  return true;
}

bool World::Execute(int rank, std::size_t end) {
  Rank& state = of(rank);
  const auto& tunings = state.batch.actions.tunings;
  for (; state.batch.executed < end; ++state.batch.executed) {
    const Response& response = *state.batch.actions.execute[state.batch.executed];
    state.batch.operations = ledger_.executed_count(rank) + 1;
    const auto is_behind = [&](const Rank& other) {
      return other.batch.operations < state.batch.operations;
    };
    const bool blocked = options_.link_capacity != 0 && response.error.ok();
    if (blocked && std::ranges::any_of(ranks_, is_behind)) return false;
    for (const auto& [first, tuning] : tunings) {
      if (first == state.batch.executed) ledger_.Tuned(rank, tuning);
    }
    Executed(rank, response);
  }
  return true;
}

// Retries the blocked ranks, since a link may have capacity or a rank has reached an operation.
void World::ResumeBlockedRanks() {
  for (bool progressed = true; progressed;) {
    progressed = false;
    for (int rank = 0; rank < options_.workload.size; ++rank) {
      Rank& state = of(rank);
      if (!state.batch.blocked) continue;
      const auto before =
          std::tuple(state.batch.sent_messages, state.batch.executed, state.batch.operations);
      RunActions(rank);
      progressed = progressed || !state.batch.blocked ||
                   before != std::tuple(state.batch.sent_messages, state.batch.executed,
                                        state.batch.operations);
      if (state.batch.blocked) continue;
      for (Event& event : std::exchange(state.batch.deferred, {})) {
        event.at = now_us_;
        events_.push(event);
      }
    }
  }
}

void World::Send(int from, NegotiatorActions::Outgoing& outgoing) {
  Edge& edge = EdgeOf(from, outgoing.neighbor);
  edge.in_flight.push_back(std::move(outgoing.message));
  const std::int64_t arrival = now_us_ + random_.Below(edge.delay_us + 1);
  edge.last_arrival = std::max(edge.last_arrival, arrival);
  // Arrival times on an edge strictly increase, so that ties cannot reorder messages.
  Schedule(EventKind::kDeliver, outgoing.neighbor, edge.last_arrival++ - now_us_, from);
  ++of(from).sent;
  ++messages_;
}

void World::WakeSubmitter(int rank) {
  of(rank).asleep = false;
  const Program& program = of(rank).program;
  if (program.left_to_submit > 0 || program.epoch < options_.joins) {
    Schedule(EventKind::kSubmit, rank, random_.Below(of(rank).program.think_us + 1));
  }
}

// Checks that every operation ran and that no rank sent more messages than necessary.
void World::CheckCounts() {
  const auto done = static_cast<std::uint64_t>(ledger_.executed_count(0));
  const auto rounds = static_cast<std::uint64_t>(workload_.names() * workload_.rounds());
  const auto joins = static_cast<std::uint64_t>(options_.joins);
  const std::uint64_t min_responses = options_.early_shutdowns > 0 ? 0 : rounds + joins;
  if (done < min_responses || done > rounds + joins + late_) {
    return ledger_.Violation(fmt::format("{} responses, expected {}", done, rounds + joins));
  }
  for (int rank = 0; rank < options_.workload.size; ++rank) {
    const TreePosition position = TreePosition::Of(rank, options_.workload.size, options_.fan_out);
    const auto children = static_cast<std::uint64_t>(position.children.size());
    const auto subtree_size = static_cast<std::uint64_t>(position.subtree.count());
    const auto early_shutdowns = static_cast<std::uint64_t>(options_.early_shutdowns);
    const std::uint64_t max_messages =
        (rounds + joins + late_ + early_shutdowns) * (1 + children) + joins * subtree_size + late_;
    if (of(rank).sent > max_messages) {
      ledger_.Violation(fmt::format("rank {} has sent {} messages, at most {} are needed", rank,
                                    of(rank).sent, max_messages));
    }
  }
}

// Checks that every rank received one summary of the missing ranks and failed with the same error.
void World::CheckStalls() {
  RankSet absent;
  for (int rank = 0; rank < options_.workload.size; ++rank) {
    if (of(rank).program.absent) absent.Add(rank);
  }
  RankSet present = RankSet::AllOf(options_.workload.size);
  present.Remove(absent);
  for (int rank = 0; rank < options_.workload.size; ++rank) {
    const Rank& state = of(rank);
    if (state.failure.ok() || !(state.failure == of(0).failure)) {
      ledger_.Violation(fmt::format("rank {} fails with {}, rank 0 with {}", rank,
                                    state.failure.ToString(), of(0).failure.ToString()));
    }
    if (state.stalls.size() != 1 || state.stalls[0].name != workload_.NameOf(0) ||
        !(state.stalls[0].missing == absent) || !(state.stalls[0].submitted == present)) {
      ledger_.Violation(fmt::format(
          "rank {} received {} stall summaries; the first lists {} as missing", rank,
          state.stalls.size(), state.stalls.empty() ? "?" : state.stalls[0].missing.ToString()));
    }
  }
}

World::Edge& World::EdgeOf(int from, int to) {
  const auto key = static_cast<std::uint64_t>(from) << 32 | static_cast<std::uint32_t>(to);
  const auto [edge, first] = edges_.try_emplace(key);
  if (first) edge->second.delay_us = random_.Between(1, options_.max_delay_us);
  return edge->second;
}

}  // namespace hora::sim
