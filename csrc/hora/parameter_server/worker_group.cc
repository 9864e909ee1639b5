#include "hora/parameter_server/worker_group.h"

#include <utility>

#include "hora/base/format.h"
#include "hora/kernels/codec/encoded_tensor.h"

namespace hora {
namespace {

RuleState StateOf(const ShardMessage& piece) {
  const std::size_t length = piece.numbers.size() / (piece.moments + 1);
  const auto part = [&](std::size_t index) {
    const std::span<const float> numbers = piece.numbers.subspan(index * length, length);
    return std::vector<float>(numbers.begin(), numbers.end());
  };
  RuleState state{.values = part(0), .moments = {}, .updates = piece.updates};
  for (std::uint32_t i = 1; i <= piece.moments; ++i) state.moments.push_back(part(i));
  return state;
}

// `room` holds the numbers for as long as the message is used.
ShardMessage Whole(WorkerGroup::Key key, const RuleState& state, std::vector<float>& room) {
  room = state.values;
  for (const std::vector<float>& moment : state.moments) {
    room.insert(room.end(), moment.begin(), moment.end());
  }
  return {.key = key,
          .updates = state.updates,
          .moments = static_cast<std::uint32_t>(state.moments.size()),
          .numbers = room};
}

}  // namespace

WorkerGroup::WorkerGroup(const JoinMessage& config)
    : config_(config), workers_(config.workers, config.staleness, config.damps != 0) {}

std::optional<std::string> WorkerGroup::Misfit(const JoinMessage& joining) const {
  if (joining.workers == config_.workers && joining.staleness == config_.staleness &&
      joining.damps == config_.damps) {
    return std::nullopt;
  }
  const auto text = [](const JoinMessage& config) {
    return fmt::format("{} workers, staleness {}, damp {}", config.workers,
                       config.staleness == kUnbounded ? "inf" : std::to_string(config.staleness),
                       config.damps != 0);
  };
  return fmt::format("worker {} wants {}, others {}", joining.worker, text(joining), text(config_));
}

Result<std::vector<WorkerGroup::Answer>> WorkerGroup::Take(std::uint32_t worker,
                                                           const PushMessage& push) {
  Shard& piece = shards_.at(push.key);
  const std::size_t length = piece.state().values.size();
  std::vector<float> decoded(push.coded.empty() ? 0 : length);
  const std::span<const std::byte> coded = std::as_bytes(std::span(push.coded));
  const bool fits = coded.empty() ? push.numbers.empty() || push.numbers.size() == length
                                  : DecodeTensor(push.compression(), coded, decoded);
  if (!fits) {
    return Fail(Error(StatusCode::kMismatch,
                      "worker {} has {} {} where the others have {} numbers: do all ranks have the "
                      "same parameters?",
                      worker, coded.empty() ? push.numbers.size() : coded.size(),
                      coded.empty() ? "numbers" : "bytes of a codec", length));
  }
  workers_.is_awaited[worker] = true;
  piece.Take({.worker = worker,
              .step = push.step,
              .weight = push.weight,
              .rule = push.rule,
              .numbers = coded.empty() ? push.numbers : decoded},
             workers_);
  std::vector<Answer> answers;
  Settle(push.key, piece, answers);
  return answers;
}

std::vector<WorkerGroup::Answer> WorkerGroup::Release(std::uint32_t worker) {
  std::vector<Answer> answers;
  workers_.is_awaited[worker] = false;
  for (auto& [key, piece] : shards_) Settle(key, piece, answers);
  return answers;
}

void WorkerGroup::Forget(std::uint32_t worker) {
  for (auto& [key, piece] : shards_) piece.Forget(worker);
}

void WorkerGroup::Settle(Key key, Shard& piece, std::vector<Answer>& answers) {
  for (const Shard::Waiting& ready : piece.TakeReady(workers_)) {
    answers.push_back({key, ready});
  }
}

void WorkerGroup::Offer(const ShardMessage& piece) {
  if (Has(piece.key)) return;
  const Shard::Clocks clocks{.next = std::vector<std::uint64_t>(config_.workers)};
  shards_.emplace(piece.key, Shard(StateOf(piece), clocks));
}

Frame WorkerGroup::Tell(const Answer& answer) {
  Shard& piece = shards_.at(answer.key);
  piece.Answered(answer.to.worker);
  return EncodeServerMessage(ShardMessage{.key = answer.key,
                                          .updates = piece.state().updates,
                                          .slowest = piece.Slowest(workers_),
                                          .numbers = piece.state().values});
}

Frame WorkerGroup::Read(Key key) const {
  std::vector<float> room;
  return EncodeServerMessage(Whole(key, shards_.at(key).state(), room));
}

std::vector<WorkerGroup::Key> WorkerGroup::keys() const {
  std::vector<Key> keys;
  keys.reserve(shards_.size());
  for (const auto& entry : shards_) keys.push_back(entry.first);
  return keys;
}

Frame WorkerGroup::Save(Key key) const {
  const Shard& piece = shards_.at(key);
  Shard::Clocks clocks = piece.clocks();
  std::vector<float> room;
  return EncodeServerMessage(SavedMessage{.group = config_,
                                          .updated = clocks.updated,
                                          .clocks = std::move(clocks.next),
                                          .piece = Whole(key, piece.state(), room)});
}

void WorkerGroup::Restore(const SavedMessage& saved) {
  shards_.emplace(saved.piece.key,
                  Shard(StateOf(saved.piece), {saved.clocks, saved.updated}));
}

}  // namespace hora
