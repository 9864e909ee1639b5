#include "hora/parameter_server/server.h"

#include <algorithm>
#include <deque>
#include <map>
#include <optional>
#include <utility>
#include <variant>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/frame_server.h"
#include "hora/parameter_server/snapshot.h"
#include "hora/parameter_server/worker_group.h"

namespace hora {
namespace {

// The grace period for a worker that has disconnected.
constexpr Duration kRejoinTimeout = std::chrono::seconds(3);
constexpr Duration kEmptyGroupLifetime = std::chrono::seconds(60);

}  // namespace

// The parameter server protocol. Once started, the private methods run on the server's thread.
class ParameterServer::Impl final : public ParameterServer, public FrameServer::Handler {
 public:
  Impl(std::unique_ptr<Acceptor> acceptor, const Options& options)
      : snapshot_(options.snapshot),
        save_every_(options.save_every),
        join_timeout_(options.join_timeout),
        next_save_(snapshot_.empty() ? TimePoint::max() : Now() + save_every_),
        server_(std::move(acceptor),
                {.name = "the parameter server",
                 .thread_name = "hora-parameters",
                 .kind = ChannelId::Kind::kParameters,
                 .max_message_bytes = kMaxServerMessageBytes},
                *this) {
    Restore();
  }
  ~Impl() override { server_.Stop(); }

  Status StartThread() { return server_.Start(); }
  const SocketAddress& address() const override { return server_.address(); }

 private:
  using ClientId = FrameServer::ClientId;
  using Key = WorkerGroup::Key;

  enum class ReplyKind : std::uint8_t { kValues, kFullState, kMissing };
  // Replies are encoded only when sent, which saves memory and gives slow workers fresh values.
  struct QueuedReply {
    ReplyKind kind;
    WorkerGroup::Reply reply;
  };
  // A client that has joined a group.
  struct Worker {
    ClientId id;
    JoinMessage join;
    std::deque<QueuedReply> outbox{};
    std::size_t unanswered_pushes = 0;
    WorkerGroup::Reply last_push{};
    TimePoint last_activity{};  // the time of the last push or reply

    TimePoint deadline() const {
      if (unanswered_pushes == 0) return TimePoint::max();
      return last_activity + std::chrono::milliseconds(join.timeout_ms);
    }
  };
  struct Group {
    WorkerGroup shards;
    std::map<std::uint32_t, ClientId> connected{};  // by worker index
    std::map<std::uint32_t, TimePoint> absent{};    // when the others stop waiting for each worker
    TimePoint expires{};                            // applies while no worker is connected
    bool is_superseded = false;                     // expires as soon as no worker is connected
  };

  Status OnMessage(ClientId id, std::span<const std::byte> message) override {
    const Result<ServerMessage> decoded = DecodeServerMessage(message);
    if (!decoded) return decoded.error();
    if (const auto* join = std::get_if<JoinMessage>(&*decoded)) return Join(id, *join);
    const auto found = workers_.find(id);
    if (found == workers_.end()) return Status(StatusCode::kInternal, "the worker has not joined");
    Worker& worker = found->second;
    Group& group = groups_.at(worker.join.group);
    if (const auto* push = std::get_if<PushMessage>(&*decoded)) return Handle(worker, group, *push);
    if (const auto* edit = std::get_if<EditMessage>(&*decoded)) return Handle(worker, group, *edit);
    if (const auto* shard = std::get_if<ShardMessage>(&*decoded)) {
      group.shards.Seed(*shard);
    } else if (const auto* read = std::get_if<ReadMessage>(&*decoded)) {
      const ReplyKind kind =
          group.shards.Has(read->key) ? ReplyKind::kFullState : ReplyKind::kMissing;
      Enqueue(worker, {kind, {read->key, {}}});
    } else if (std::holds_alternative<PauseMessage>(*decoded)) {
      Deliver(group, group.shards.Release(worker.join.worker));
    } else if (std::holds_alternative<ResumeMessage>(*decoded)) {
      group.shards.Await(worker.join.worker);
    } else {
      return Status(StatusCode::kInternal, "the worker sent an unexpected kind of message");
    }
    return Status::Ok();
  }

  Frame NextFrame(ClientId id) override {
    const auto found = workers_.find(id);
    if (found == workers_.end() || found->second.outbox.empty()) return nullptr;
    Worker& worker = found->second;
    const QueuedReply next = worker.outbox.front();
    worker.outbox.pop_front();
    WorkerGroup& shards = groups_.at(worker.join.group).shards;
    if (next.kind == ReplyKind::kValues) return shards.EncodeReply(next.reply);
    if (next.kind == ReplyKind::kFullState) return shards.EncodeState(next.reply.key);
    return EncodeServerMessage(MissingMessage{next.reply.key});
  }

  void OnClose(ClientId id, const Status& cause) override {
    if (cause.code() != StatusCode::kPeerFailed && !server_.client(id).stream.is_sending()) {
      const ErrorMessage error{static_cast<std::uint32_t>(cause.code()), cause.message()};
      server_.Send(id, EncodeServerMessage(error));
    }
    const auto found = workers_.find(id);
    if (found == workers_.end()) return;
    const JoinMessage& join = found->second.join;
    Group& group = groups_.at(join.group);
    group.connected.erase(join.worker);
    group.shards.CancelWaits(join.worker);
    group.absent[join.worker] = Now() + kRejoinTimeout;
    group.expires = group.is_superseded ? Now() : Now() + kEmptyGroupLifetime;
    workers_.erase(found);
  }

  TimePoint NextDeadline() const override {
    TimePoint deadline = writer_ ? TimePoint::min() : next_save_;
    for (const auto& [id, group] : groups_) {
      for (const auto& [index, until] : group.absent) deadline = std::min(deadline, until);
      if (group.connected.empty()) deadline = std::min(deadline, group.expires);
    }
    for (const auto& [id, worker] : workers_) deadline = std::min(deadline, worker.deadline());
    return deadline;
  }

  void OnPoll(TimePoint now) override {
    DropAbsentWorkers(now);
    ExpireTimeouts(now);
    SaveNext(now);
  }

  // Abandons a snapshot in progress and writes a complete one.
  void OnStop() override {
    if (snapshot_.empty()) return;
    writer_.reset();
    next_save_ = {};
    do {
      SaveNext(Now());
    } while (writer_);
  }

  Status Join(ClientId id, const JoinMessage& join) {
    if (workers_.contains(id)) return Status(StatusCode::kInternal, "the worker joined twice");
    if (!groups_.contains(join.group)) SupersedeLineage(LineageOf(join.group));
    Group& group = GroupOf(join);
    if (const auto mismatch = group.shards.DescribeMismatch(join)) {
      return Error(StatusCode::kMismatch, "ranks disagree about ParameterServer: {}", *mismatch);
    }
    workers_.emplace(id, Worker{.id = id, .join = join});
    // The server may not have noticed yet that the worker's previous connection is closed.
    const auto [entry, is_new] = group.connected.emplace(join.worker, id);
    if (!is_new) {
      workers_.erase(entry->second);
      server_.Discard(std::exchange(entry->second, id));
    }
    group.shards.CancelWaits(join.worker);
    group.absent.erase(join.worker);
    return Status::Ok();
  }

  Status Handle(Worker& worker, Group& group, const PushMessage& push) {
    if (!group.shards.Has(push.key)) {
      Enqueue(worker, {ReplyKind::kMissing, {push.key, {}}});
      return Status::Ok();
    }
    worker.unanswered_pushes += 1;
    worker.last_push = {push.key, {worker.join.worker, push.step}};
    worker.last_activity = Now();
    const auto replies = group.shards.AddPush(worker.join.worker, push);
    if (!replies) return replies.error();
    Deliver(group, *replies);
    return Status::Ok();
  }

  Status Handle(Worker& worker, Group& group, const EditMessage& edit) {
    if (!group.shards.Has(edit.key)) {
      Enqueue(worker, {ReplyKind::kMissing, {edit.key, {}}});
      return Status::Ok();
    }
    Status status = group.shards.Edit(worker.join.worker, edit);
    if (status.ok()) Enqueue(worker, {ReplyKind::kValues, {edit.key, {worker.join.worker, 0}}});
    return status;
  }

  void Enqueue(Worker& worker, const QueuedReply& reply) {
    worker.outbox.push_back(reply);
    server_.SendQueued(worker.id);
  }

  void Deliver(const Group& group, const std::vector<WorkerGroup::Reply>& replies) {
    for (const WorkerGroup::Reply& reply : replies) {
      const auto entry = group.connected.find(reply.to.worker);
      if (entry == group.connected.end()) continue;  // the worker resends after it reconnects
      Worker& worker = workers_.at(entry->second);
      worker.unanswered_pushes -= 1;
      worker.last_activity = Now();
      Enqueue(worker, {ReplyKind::kValues, reply});
    }
  }

  // Stops waiting for workers that have been absent for too long, and deletes expired groups.
  void DropAbsentWorkers(TimePoint now) {
    for (auto& [id, group] : groups_) {
      for (auto next = group.absent.begin(); next != group.absent.end();) {
        const auto [index, until] = *next++;
        if (until > now) continue;
        group.absent.erase(index);
        const auto replies = group.shards.Release(index);
        if (replies.empty()) continue;  // no request waited for the absent worker
        Log(LogLevel::kWarning, -1,
            fmt::format(
                "parameter server: worker {} is not connected; the others continue without it",
                index));
        Deliver(group, replies);
      }
    }
    std::erase_if(groups_, [now](const auto& entry) {
      return entry.second.connected.empty() && entry.second.expires <= now;
    });
  }

  void ExpireTimeouts(TimePoint now) {
    std::vector<ClientId> expired;
    for (const auto& [id, worker] : workers_) {
      if (worker.deadline() <= now) expired.push_back(id);
    }
    for (const ClientId id : expired) server_.Close(id, StallError(workers_.at(id)));
  }

  Status StallError(const Worker& worker) const {
    const Group& group = groups_.at(worker.join.group);
    const std::uint64_t step = worker.last_push.to.step;
    std::vector<std::string> late;
    for (const std::uint32_t index : group.shards.Behind(worker.last_push.key, step)) {
      if (const auto entry = group.connected.find(index); entry != group.connected.end()) {
        const FrameServer::Client& client = server_.client(entry->second);
        late.push_back(fmt::format("rank {} ({})", client.info.rank, client.stream.peer_name()));
      } else {
        late.push_back(fmt::format("worker {} (not connected)", index));
      }
    }
    return Error(StatusCode::kStalled, "step {} timed out after {:g} s waiting for {}", step,
                 worker.join.timeout_ms / 1000.0, StrJoin(late));
  }

  Group& GroupOf(const JoinMessage& config) {
    const auto [entry, is_new] =
        groups_.emplace(config.group, Group{.shards = WorkerGroup(config)});
    Group& group = entry->second;
    if (!is_new) return group;
    for (std::uint32_t worker = 0; worker < config.workers; ++worker) {
      group.absent[worker] = Now() + join_timeout_;
    }
    group.expires = Now() + kEmptyGroupLifetime;
    return group;
  }

  void SupersedeLineage(std::uint64_t lineage) {
    if (lineage == 0) return;
    for (auto& [id, group] : groups_) {
      if (LineageOf(id) != lineage) continue;
      group.is_superseded = true;
      group.expires = Now();
    }
  }

  void Restore() {
    if (snapshot_.empty()) return;
    const Status status = ReadSnapshot(snapshot_, [this](const SavedMessage& saved) {
      GroupOf(saved.group).shards.Restore(saved);
    });
    if (status.ok()) return;
    Log(LogLevel::kWarning, -1, status.message() + "; the workers will seed the missing shards");
  }

  // Writes only one shard, so that clients never wait for a whole snapshot.
  void SaveNext(TimePoint now) {
    if (!writer_) {
      if (next_save_ > now) return;
      writer_.emplace(snapshot_);
      unsaved_.clear();
      for (const auto& [id, group] : groups_) {
        for (const Key key : group.shards.keys()) unsaved_.emplace_back(id, key);
      }
    }
    Status status;
    if (unsaved_.empty()) {
      status = writer_->Finish();
    } else {
      const auto [id, key] = unsaved_.back();
      unsaved_.pop_back();
      const auto group = groups_.find(id);  // may have expired since the snapshot began
      if (group != groups_.end()) status = writer_->Add(group->second.shards.Save(key));
      if (status.ok()) return;
    }
    if (!status.ok()) Log(LogLevel::kWarning, -1, status.message());
    writer_.reset();
    next_save_ = Now() + save_every_;
  }

  const std::string snapshot_;
  const Duration save_every_;
  const Duration join_timeout_;
  std::map<ClientId, Worker> workers_;
  std::map<std::uint64_t, Group> groups_;
  std::optional<SnapshotWriter> writer_;                // set while a snapshot is being written
  std::vector<std::pair<std::uint64_t, Key>> unsaved_;  // group and shard
  TimePoint next_save_;
  FrameServer server_;
};

Result<std::unique_ptr<ParameterServer>> ParameterServer::Start(const Options& options) {
  auto acceptor = Acceptor::Open(TcpListener::OpenAll({options.address}, options.also_bind),
                                 {.credentials = options.credentials,
                                  .control = options.security_mode,
                                  .data = options.security_mode});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  auto impl = std::make_unique<Impl>(std::move(*acceptor), options);
  if (Status status = impl->StartThread(); !status.ok()) return Fail(std::move(status));
  return std::unique_ptr<ParameterServer>(std::move(impl));
}

}  // namespace hora
