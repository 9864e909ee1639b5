#include "hora/parameter_server/server.h"

#include <poll.h>

#include <algorithm>
#include <variant>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/io.h"
#include "hora/parameter_server/server_loop.h"

namespace hora {
namespace {

constexpr Duration kWaitForFirst = std::chrono::seconds(30);  // until a worker comes at all
constexpr Duration kWaitForReturn = std::chrono::seconds(3);  // after its connection has ended
constexpr Duration kKeepForNobody = std::chrono::seconds(60);

}  // namespace

ParameterServer::Loop::Loop(std::unique_ptr<Acceptor> acceptor, const Options& options)
    : acceptor_(std::move(acceptor)),
      snapshot_(options.snapshot),
      save_every_(options.save_every),
      next_save_(snapshot_.empty() ? TimePoint::max() : Now() + save_every_) {}

ParameterServer::Loop::~Loop() { thread_.Stop(); }

Status ParameterServer::Loop::Start() {
  Restore();
  return thread_.Start("hora-parameters", [this] {
    Run();
    if (snapshot_.empty()) return;
    writer_.reset();
    next_save_ = {};
    do {
      SaveNext(Now());
    } while (writer_);
  });
}

void ParameterServer::Loop::Run() {
  std::vector<MemberId> ready;
  while (!thread_.stopping()) {
    WaitForEvents(ready);
    for (const MemberId id : ready) Serve(id);
    for (AcceptedConnection& accepted : acceptor_->Poll()) {
      if (accepted.peer.channel_id.kind != ChannelId::Kind::kParameters) continue;  // a wrong port
      const MemberId id = next_id_++;
      members_.emplace(
          id, Member{.stream = FrameStream(std::move(accepted.channel), kMaxServerMessageBytes),
                     .address = std::move(accepted.address),
                     .rank = accepted.peer.rank});
      Serve(id);  // what came with the end of its handshake
    }
    const TimePoint now = Now();
    LoseAbsent(now);
    LosePatience(now);
    SaveNext(now);
  }
}

TimePoint ParameterServer::Loop::Deadline() const {
  TimePoint deadline = std::min(acceptor_->deadline(), writer_ ? TimePoint::min() : next_save_);
  for (const auto& [id, group] : groups_) {
    for (const auto& [worker, until] : group.absent) deadline = std::min(deadline, until);
    if (group.here.empty()) deadline = std::min(deadline, group.ends);
  }
  for (const auto& [id, member] : members_) {
    if (member.unanswered == 0) continue;
    const Duration timeout = std::chrono::milliseconds(member.joined.timeout_ms);
    deadline = std::min(deadline, member.quiet_since + timeout);
  }
  return deadline;
}

void ParameterServer::Loop::WaitForEvents(std::vector<MemberId>& ready) {
  std::vector<pollfd> watched{{thread_.wake_fd(), POLLIN, 0}, {acceptor_->fd(), POLLIN, 0}};
  const std::size_t first_member = watched.size();
  for (const auto& [id, member] : members_) {
    const int events = POLLIN | (member.stream.is_sending() ? POLLOUT : 0);
    watched.push_back({member.stream.fd(), static_cast<short>(events), 0});
  }
  poll(watched.data(), watched.size(), PollTimeoutMs(Deadline()));
  if (watched[0].revents != 0) thread_.ClearWake();
  ready.clear();
  std::size_t place = first_member;
  for (const auto& entry : members_) {
    if (watched[place++].revents != 0) ready.push_back(entry.first);
  }
}

void ParameterServer::Loop::Serve(MemberId id) {
  const auto found = members_.find(id);
  if (found == members_.end()) return;
  Status status = SendNext(found->second);
  if (status.ok()) status = Listen(id, found->second);
  if (!status.ok()) Drop(id, status);
}

Status ParameterServer::Loop::Listen(MemberId id, Member& member) {
  for (;;) {
    const auto frame = member.stream.Receive();
    if (!frame) return frame.error();
    if (!frame->has_value()) return Status::Ok();
    const Result<ServerMessage> said = DecodeServerMessage(**frame);
    if (!said) return said.error();
    const Status status = std::visit(
        [&]<class Message>(const Message& message) -> Status {
          if constexpr (requires { Handle(id, member, message); }) {
            if (std::is_same_v<Message, JoinMessage> || member.joined.workers != 0) {
              return Handle(id, member, message);
            }
          }
          return Status(StatusCode::kInternal, "it says what no worker says there");
        },
        *said);
    if (!status.ok()) return status;
  }
}

Status ParameterServer::Loop::SendNext(Member& member) {
  for (;;) {
    const Result<bool> flushed = member.stream.Flush();
    if (!flushed) return flushed.error();
    if (!*flushed || member.outbox.empty()) return Status::Ok();
    const Outgoing next = member.outbox.front();
    member.outbox.pop_front();
    WorkerGroup& shards = groups_.at(member.joined.group).shards;
    Frame frame;
    switch (next.what) {
      case Outgoing::What::kValues:
        frame = shards.EncodeReply(next.answer);
        break;
      case Outgoing::What::kWhole:
        frame = shards.EncodeState(next.answer.key);
        break;
      case Outgoing::What::kMissing:
        frame = EncodeServerMessage(MissingMessage{next.answer.key});
        break;
    }
    if (Status status = member.stream.Send(std::move(frame)); !status.ok()) return status;
  }
}

Status ParameterServer::Loop::Handle(MemberId id, Member& member, const JoinMessage& join) {
  if (member.joined.workers != 0) return Status(StatusCode::kInternal, "it joins twice");
  Group& group = GroupOf(join);
  if (const auto misfit = group.shards.DescribeMismatch(join)) {
    return Error(StatusCode::kMismatch, "ranks disagree about ParameterServer: {}", *misfit);
  }
  member.joined = join;
  // Its old connection may not have ended here yet.
  const auto [place, is_new] = group.here.emplace(join.worker, id);
  if (!is_new) {
    members_.erase(place->second);
    place->second = id;
  }
  group.shards.CancelWaits(join.worker);
  group.absent.erase(join.worker);
  return Status::Ok();
}

Status ParameterServer::Loop::Handle(MemberId /*id*/, Member& member, const PushMessage& push) {
  Group& group = groups_.at(member.joined.group);
  if (!group.shards.Has(push.key)) {
    member.outbox.push_back({Outgoing::What::kMissing, {push.key, {}}});
    return SendNext(member);
  }
  member.unanswered += 1;
  member.latest = {push.key, {member.joined.worker, push.step}};
  member.quiet_since = Now();
  const auto answers = group.shards.AddPush(member.joined.worker, push);
  if (!answers) return answers.error();
  Deliver(group, *answers);
  return Status::Ok();
}

Status ParameterServer::Loop::Handle(MemberId /*id*/, Member& member, const ShardMessage& shard) {
  groups_.at(member.joined.group).shards.Seed(shard);
  return Status::Ok();
}

Status ParameterServer::Loop::Handle(MemberId /*id*/, Member& member, const ReadMessage& read) {
  const bool is_there = groups_.at(member.joined.group).shards.Has(read.key);
  const auto what = is_there ? Outgoing::What::kWhole : Outgoing::What::kMissing;
  member.outbox.push_back({what, {read.key, {}}});
  return SendNext(member);
}

Status ParameterServer::Loop::Handle(MemberId /*id*/, Member& member,
                                     const PauseMessage& /*rest*/) {
  Group& group = groups_.at(member.joined.group);
  Deliver(group, group.shards.Release(member.joined.worker));
  return Status::Ok();
}

void ParameterServer::Loop::Deliver(const Group& group,
                                    const std::vector<WorkerGroup::Reply>& answers) {
  for (const WorkerGroup::Reply& answer : answers) {
    const auto place = group.here.find(answer.to.worker);
    if (place == group.here.end()) continue;  // it will ask again
    Member& member = members_.at(place->second);
    member.unanswered -= 1;
    member.quiet_since = Now();
    member.outbox.push_back({Outgoing::What::kValues, answer});
    // Who cannot be told has gone, which the next look at its socket shows.
    [[maybe_unused]] const Status sent = SendNext(member);
  }
}

// A worker that has ended, or is to hear why it is refused.
void ParameterServer::Loop::Drop(MemberId id, const Status& why) {
  Member& member = members_.at(id);
  if (why.code() != StatusCode::kPeerFailed) {
    Log(LogLevel::kWarning, -1,
        fmt::format("the parameter server hangs up on rank {} ({}): {}", member.rank,
                    member.address, why.message()));
    if (!member.stream.is_sending()) {
      [[maybe_unused]] const Status sent = member.stream.Send(
          EncodeServerMessage(ErrorMessage{static_cast<std::uint32_t>(why.code()), why.message()}));
    }
  }
  if (member.joined.workers != 0) {
    Group& group = groups_.at(member.joined.group);
    group.here.erase(member.joined.worker);
    group.shards.CancelWaits(member.joined.worker);
    group.absent[member.joined.worker] = Now() + kWaitForReturn;
    group.ends = Now() + kKeepForNobody;
  }
  members_.erase(id);
}

void ParameterServer::Loop::LoseAbsent(TimePoint now) {
  for (auto group = groups_.begin(); group != groups_.end();) {
    auto& absent = group->second.absent;
    for (auto one = absent.begin(); one != absent.end();) {
      if (one->second > now) {
        ++one;
        continue;
      }
      const std::uint32_t worker = one->first;
      one = absent.erase(one);
      const auto answers = group->second.shards.Release(worker);
      if (answers.empty()) continue;  // nobody has waited for it
      Log(LogLevel::kWarning, -1,
          fmt::format("parameter server: worker {} has gone, the others go on without it", worker));
      Deliver(group->second, answers);
    }
    const bool is_over = group->second.here.empty() && group->second.ends <= now;
    group = is_over ? groups_.erase(group) : std::next(group);
  }
}

void ParameterServer::Loop::LosePatience(TimePoint now) {
  std::vector<MemberId> tired;
  for (const auto& [id, member] : members_) {
    const Duration timeout = std::chrono::milliseconds(member.joined.timeout_ms);
    if (member.unanswered != 0 && member.quiet_since + timeout <= now) tired.push_back(id);
  }
  for (const MemberId id : tired) Drop(id, WhyLate(members_.at(id)));
}

Status ParameterServer::Loop::WhyLate(const Member& member) const {
  const Group& group = groups_.at(member.joined.group);
  std::vector<std::string> names;
  for (const std::uint32_t worker : group.shards.Behind(member.latest.key, member.latest.to.step)) {
    const auto place = group.here.find(worker);
    names.push_back(place == group.here.end()
                        ? fmt::format("worker {}, which is not here", worker)
                        : fmt::format("rank {} ({})", members_.at(place->second).rank,
                                      members_.at(place->second).address));
  }
  return Error(StatusCode::kStalled, "step {} waits since {:g} s for {}", member.latest.to.step,
               member.joined.timeout_ms / 1000.0, StrJoin(names));
}

ParameterServer::Loop::Group& ParameterServer::Loop::GroupOf(const JoinMessage& config) {
  const auto [place, is_new] = groups_.emplace(config.group, Group{.shards = WorkerGroup(config)});
  Group& group = place->second;
  if (is_new) {
    for (std::uint32_t worker = 0; worker < config.workers; ++worker) {
      group.absent[worker] = Now() + kWaitForFirst;
    }
    group.ends = Now() + kKeepForNobody;
  }
  return group;
}

void ParameterServer::Loop::Restore() {
  if (snapshot_.empty()) return;
  const Status status = ReadSnapshot(
      snapshot_, [this](const SavedMessage& saved) { GroupOf(saved.group).shards.Restore(saved); });
  if (status.ok()) return;
  Log(LogLevel::kWarning, -1, status.message() + "; workers bring what is missing");
}

void ParameterServer::Loop::SaveNext(TimePoint now) {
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
    const auto group = groups_.find(id);  // may have ended meanwhile
    if (group != groups_.end()) status = writer_->Add(group->second.shards.Save(key));
    if (status.ok()) return;
  }
  if (!status.ok()) Log(LogLevel::kWarning, -1, status.message());
  writer_.reset();
  next_save_ = Now() + save_every_;
}

Result<std::unique_ptr<ParameterServer>> ParameterServer::Start(const Options& options) {
  auto acceptor = Acceptor::Open(options.address, {.credentials = options.credentials,
                                                   .control = options.security_mode,
                                                   .data = options.security_mode});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  auto loop = std::make_unique<Loop>(std::move(*acceptor), options);
  if (Status status = loop->Start(); !status.ok()) return Fail(std::move(status));
  return std::unique_ptr<ParameterServer>(new ParameterServer(std::move(loop)));
}

ParameterServer::ParameterServer(std::unique_ptr<Loop> loop) : loop_(std::move(loop)) {}
ParameterServer::~ParameterServer() = default;

const SocketAddress& ParameterServer::address() const { return loop_->address(); }

}  // namespace hora
