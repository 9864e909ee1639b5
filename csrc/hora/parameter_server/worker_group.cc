#include "hora/parameter_server/worker_group.h"

#include <utility>

#include "hora/base/format.h"
#include "hora/kernels/codec/encoded_tensor.h"

namespace hora {
namespace {

RuleState StateOf(const ShardMessage& shard) {
  const std::size_t length = shard.data.size() / (shard.moments + 1);
  const auto part = [&](std::size_t index) {
    const std::span<const float> data = shard.data.subspan(index * length, length);
    return std::vector<float>(data.begin(), data.end());
  };
  RuleState state{.values = part(0), .moments = {}, .updates = shard.updates};
  for (std::uint32_t i = 1; i <= shard.moments; ++i) state.moments.push_back(part(i));
  return state;
}

// Returns a message with the values and moments. The message points into `buffer`.
ShardMessage FullStateMessage(WorkerGroup::Key key, const RuleState& state,
                              std::vector<float>& buffer) {
  buffer = state.values;
  for (const std::vector<float>& moment : state.moments) {
    buffer.insert(buffer.end(), moment.begin(), moment.end());
  }
  return {.key = key,
          .updates = state.updates,
          .moments = static_cast<std::uint32_t>(state.moments.size()),
          .data = buffer};
}

Status SizeMismatch(std::uint32_t worker, std::size_t count, std::string_view unit,
                    std::size_t length) {
  return Error(StatusCode::kMismatch,
               "size mismatch: worker {} has {} {} where the others have {} elements. Check that "
               "all ranks have the same parameters",
               worker, count, unit, length);
}

}  // namespace

WorkerGroup::WorkerGroup(const JoinMessage& config)
    : config_(config), workers_(config.workers, config.staleness, config.damps != 0) {}

std::optional<std::string> WorkerGroup::DescribeMismatch(const JoinMessage& joining) const {
  if (joining.workers == config_.workers && joining.staleness == config_.staleness &&
      joining.damps == config_.damps) {
    return std::nullopt;
  }
  const auto text = [](const JoinMessage& config) {
    return fmt::format("{} workers, staleness {}, damp {}", config.workers,
                       config.staleness == kUnbounded ? "inf" : std::to_string(config.staleness),
                       config.damps != 0);
  };
  return fmt::format("worker {} has {}, the others {}", joining.worker, text(joining),
                     text(config_));
}

Result<std::vector<WorkerGroup::Reply>> WorkerGroup::AddPush(std::uint32_t worker,
                                                             const PushMessage& push) {
  Shard& shard = shards_.at(push.key);
  const std::size_t length = shard.state().values.size();
  std::vector<float> decoded(push.encoded.empty() ? 0 : length);
  const std::span<const std::byte> encoded = std::as_bytes(std::span(push.encoded));
  const bool fits = encoded.empty() ? push.data.empty() || push.data.size() == length
                                    : DecodeTensor(push.compression(), encoded, decoded);
  if (!fits) {
    return Fail(encoded.empty() ? SizeMismatch(worker, push.data.size(), "elements", length)
                                : SizeMismatch(worker, encoded.size(), "encoded bytes", length));
  }
  Await(worker);
  shard.AddPush({.worker = worker,
                 .step = push.step,
                 .weight = push.weight,
                 .rule = push.rule,
                 .data = encoded.empty() ? push.data : decoded},
                workers_);
  std::vector<Reply> replies;
  CollectReplies(push.key, shard, replies);
  return replies;
}

std::vector<WorkerGroup::Reply> WorkerGroup::Release(std::uint32_t worker) {
  std::vector<Reply> replies;
  workers_.is_awaited[worker] = false;
  for (auto& [key, shard] : shards_) CollectReplies(key, shard, replies);
  return replies;
}

Status WorkerGroup::Edit(std::uint32_t worker, const EditMessage& edit) {
  Shard& shard = shards_.at(edit.key);
  const std::size_t length = shard.state().values.size();
  if (edit.after.size() != length)
    return SizeMismatch(worker, edit.after.size(), "elements", length);
  shard.Edit(edit.revision, edit.before, edit.after);
  return Status::Ok();
}

void WorkerGroup::CancelWaits(std::uint32_t worker) {
  for (auto& [key, shard] : shards_) shard.CancelWait(worker);
}

void WorkerGroup::CollectReplies(Key key, Shard& shard, std::vector<Reply>& replies) {
  for (const Shard::Waiting& ready : shard.TakeReady(workers_)) replies.push_back({key, ready});
}

void WorkerGroup::Seed(const ShardMessage& shard) {
  if (Has(shard.key)) return;
  const Shard::Clocks clocks{.next = std::vector<std::uint64_t>(config_.workers)};
  shards_.emplace(shard.key, Shard(StateOf(shard), clocks));
}

Frame WorkerGroup::EncodeReply(const Reply& reply) {
  Shard& shard = shards_.at(reply.key);
  shard.MarkReceived(reply.to.worker);
  return EncodeServerMessage(ShardMessage{.key = reply.key,
                                          .updates = shard.state().updates,
                                          .slowest = shard.Slowest(workers_),
                                          .data = shard.state().values});
}

Frame WorkerGroup::EncodeState(Key key) const {
  std::vector<float> buffer;
  return EncodeServerMessage(FullStateMessage(key, shards_.at(key).state(), buffer));
}

std::vector<WorkerGroup::Key> WorkerGroup::keys() const {
  std::vector<Key> keys;
  keys.reserve(shards_.size());
  for (const auto& entry : shards_) keys.push_back(entry.first);
  return keys;
}

Frame WorkerGroup::Save(Key key) const {
  const Shard& shard = shards_.at(key);
  Shard::Clocks clocks = shard.clocks();
  std::vector<float> buffer;
  return EncodeServerMessage(SavedMessage{.group = config_,
                                          .updated = clocks.updated,
                                          .clocks = std::move(clocks.next),
                                          .shard = FullStateMessage(key, shard.state(), buffer)});
}

void WorkerGroup::Restore(const SavedMessage& saved) {
  shards_.emplace(saved.shard.key, Shard(StateOf(saved.shard), {saved.clocks, saved.updated}));
}

}  // namespace hora
