#include "hora/membership/store/server.h"

#include <poll.h>

#include <algorithm>
#include <optional>
#include <utility>
#include <variant>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/random.h"
#include "hora/membership/store/job_attempt.h"
#include "hora/membership/store/server_loop.h"
#include "hora/net/socket/io.h"
#include "hora/net/store.h"

namespace hora {
namespace {

constexpr std::size_t kMostKeys = 65'536;
constexpr std::size_t kMostValueBytes = 256u << 20;  // of all keys
constexpr std::size_t kMostMembersKnownToForks = 4096;
// Answers leave a little before the patience ends, so that they are there in time.
constexpr Duration kLongestTravel = std::chrono::milliseconds(250);

static_assert(kMaxStoreKeyBytes + kMaxStoreValueBytes + 1024 <= kMaxStoreRequestBytes);

TimePoint AnswerBy(std::uint32_t timeout_ms) {
  const Duration timeout = std::chrono::milliseconds(timeout_ms);
  return Now() + timeout - std::min<Duration>(timeout / 8, kLongestTravel);
}

// Two stores of one job, one after the other, shall not give the same generation by accident.
std::uint64_t FirstGeneration() { return (SecureRandom() >> 32 << 16) + 1; }

}  // namespace

StoreServer::Loop::Loop(std::unique_ptr<Acceptor> acceptor)
    : acceptor_(std::move(acceptor)),
      close_on_fork_(kMostMembersKnownToForks),
      rendezvous_(FirstGeneration()) {}

StoreServer::Loop::~Loop() { thread_.Stop(); }

Status StoreServer::Loop::Start() {
  return thread_.Start("hora-store", [this] {
    Run();
    RefuseAll(Error(StatusCode::kPeerFailed, "the store at {} has ended: its process left",
                    address().ToString()));
  });
}

void StoreServer::Loop::CloseInForkedChild() noexcept {
  acceptor_->CloseInForkedChild();
  close_on_fork_.CloseAll();
  thread_.CloseInForkedChild();
}

void StoreServer::Loop::Run() {
  std::vector<MemberId> ready;
  while (!thread_.stopping()) {
    const TimePoint now = WaitForEvents(ready);
    for (const MemberId id : ready) Serve(id);
    for (AcceptedConnection& accepted : acceptor_->Poll()) Welcome(std::move(accepted));
    TellOfMisfit();
    ExpirePatience(now);
  }
}

// The others would wait in vain for a rank that this store turns away.
void StoreServer::Loop::TellOfMisfit() {
  const std::optional<Status> misfit = acceptor_->TakeIncompatiblePeerError();
  if (!misfit) return;
  Deliver(rendezvous_.FailBeforeStart(
      Error(*misfit, "the store at {} turned away a process of this job: {}", address().ToString(),
            misfit->message()),
      Now()));
}

// Sleeps until somebody has something to say, comes, or a patience ends.
TimePoint StoreServer::Loop::WaitForEvents(std::vector<MemberId>& ready) {
  std::vector<pollfd> watched{{thread_.wake_fd(), POLLIN, 0}, {acceptor_->fd(), POLLIN, 0}};
  const std::size_t first_member = watched.size();
  TimePoint deadline = acceptor_->deadline();
  for (const auto& [id, member] : members_) {
    const int events = POLLIN | (member.stream.is_sending() ? POLLOUT : 0);
    watched.push_back({member.stream.fd(), static_cast<short>(events), 0});
    if (member.waits != Waits::kNot) deadline = std::min(deadline, member.answer_by);
  }
  poll(watched.data(), watched.size(), PollTimeoutMs(deadline));
  if (watched[0].revents != 0) thread_.ClearWake();
  ready.clear();
  std::size_t place = first_member;
  for (const auto& entry : members_) {
    if (watched[place++].revents != 0) ready.push_back(entry.first);
  }
  return Now();
}

void StoreServer::Loop::Welcome(AcceptedConnection accepted) {
  if (accepted.peer.channel_id.kind != ChannelId::Kind::kStore)
    return;  // it has dialled a wrong port
  const MemberId id = next_id_++;
  close_on_fork_.Add(accepted.channel.fd());
  members_.emplace(id,
                   Member{.stream = StoreStream(std::move(accepted.channel), kMaxStoreRequestBytes),
                          .address = std::move(accepted.address),
                          .rank = accepted.peer.rank,
                          .round = accepted.peer.generation,
                          .asked = {},
                          .answer_by = {},
                          .key = {}});
  Serve(id);  // what came with the end of its handshake
}

void StoreServer::Loop::Serve(MemberId id) {
  const auto found = members_.find(id);
  if (found == members_.end()) return;
  const Result<bool> flushed = found->second.stream.Flush();
  Status status = flushed ? Listen(id, found->second) : flushed.error();
  if (status.ok()) return;
  // An end is how all of them leave; anything else is a broken member.
  if (status.code() != StatusCode::kPeerFailed) {
    Log(LogLevel::kWarning, -1,
        fmt::format("the store hangs up on {}: {}", found->second.address, status.message()));
  }
  Drop(id);
}

Status StoreServer::Loop::Listen(MemberId id, Member& member) {
  for (;;) {
    Result<std::optional<StoreMessage>> said = member.stream.Receive();
    if (!said) return said.error();
    if (!said->has_value()) return Status::Ok();
    if (member.waits != Waits::kNot || member.stream.is_sending()) {
      return Error(StatusCode::kInternal, "it asks before it has its last answer");
    }
    member.asked = Now();
    Status status = Enter(member.round);
    if (status.ok()) {
      status = std::visit(
          [&]<class Message>(Message& request) -> Status {
            if constexpr (requires { Handle(id, member, std::move(request)); }) {
              return Handle(id, member, std::move(request));
            } else {
              return Error(StatusCode::kInternal, "it sends answers, not requests");
            }
          },
          **said);
    }
    if (!status.ok()) Answer(id, ErrorReply{status});
    if (!members_.contains(id)) return Status::Ok();
  }
}

Status StoreServer::Loop::Handle(MemberId id, Member& member, RendezvousRequest request) {
  if (request.payload.size() > kMaxStoreValueBytes) {
    return Error(StatusCode::kInvalidArgument, "rank {} tells {} bytes, at most {}", request.rank,
                 request.payload.size(), kMaxStoreValueBytes);
  }
  // Its end may not have been looked at yet.
  if (const auto claimed = rendezvous_.WaitingAs(request.rank); claimed) {
    const auto other = members_.find(*claimed);
    if (other != members_.end() && HasClosed(other->second.stream.fd())) {
      rendezvous_.Leave(*claimed);
    }
  }
  member.waits = Waits::kForMeeting;
  member.answer_by = AnswerBy(request.timeout_ms);
  acceptor_->SetJobSize(request.size);
  const auto outcome = rendezvous_.Arrive(id, std::move(request), member.address, Now());
  if (outcome) Deliver(*outcome);
  return Status::Ok();
}

Status StoreServer::Loop::Handle(MemberId id, Member& member, SetRequest request) {
  if (request.key.size() > kMaxStoreKeyBytes || request.value.size() > kMaxStoreValueBytes) {
    return Error(StatusCode::kInvalidArgument,
                 "a key of {} bytes, at most {}, with a value of {} bytes, at most {}",
                 request.key.size(), kMaxStoreKeyBytes, request.value.size(), kMaxStoreValueBytes);
  }
  if (request.key == kErrorKey || request.key == kPeerExitKey) {
    const ErrorReason reason =
        request.key == kPeerExitKey ? ErrorReason::kPeerExited : ErrorReason::kPeerInitFailed;
    Deliver(rendezvous_.ReportError(
        member.rank, Status(StatusCode::kInvalidArgument, std::move(request.value), reason),
        Now()));
    Answer(id, SetReply{});
    return Status::Ok();
  }
  const auto found = values_.find(request.key);
  const std::size_t replaced = found == values_.end() ? 0 : found->second.size();
  const std::size_t bytes = value_bytes_ - replaced + request.value.size();
  if ((found == values_.end() && values_.size() >= kMostKeys) || bytes > kMostValueBytes) {
    return Error(StatusCode::kResource,
                 "the store is full: {} keys of at most {}, {} bytes of at most {}", values_.size(),
                 kMostKeys, value_bytes_, kMostValueBytes);
  }
  value_bytes_ = bytes;
  RendezvousState::Outcome told{{}, GetReply{request.value}};
  for (const auto& [other_id, other] : members_) {
    if (other.waits == Waits::kForKey && other.key == request.key) told.members.push_back(other_id);
  }
  values_.insert_or_assign(std::move(request.key), std::move(request.value));
  Deliver(told);
  Answer(id, SetReply{});
  return Status::Ok();
}

Status StoreServer::Loop::Handle(MemberId id, Member& member, GetRequest request) {
  const auto found = values_.find(request.key);
  if (found != values_.end()) {
    Answer(id, GetReply{found->second});
    return Status::Ok();
  }
  member.waits = Waits::kForKey;
  member.answer_by = AnswerBy(request.timeout_ms);
  member.key = std::move(request.key);
  return Status::Ok();
}

void StoreServer::Loop::Answer(MemberId id, const StoreMessage& reply) { Deliver({{id}, reply}); }

void StoreServer::Loop::Deliver(const RendezvousState::Outcome& outcome) {
  if (outcome.members.empty()) return;
  Result<Frame> frame = MakeStoreFrame(outcome.reply);
  if (!frame) frame = MakeStoreFrame(ErrorReply{frame.error()});
  for (const MemberId id : outcome.members) Send(id, *frame);
}

void StoreServer::Loop::Send(MemberId id, const Frame& frame) {
  const auto found = members_.find(id);
  if (found == members_.end()) return;
  found->second.waits = Waits::kNot;
  // Who cannot be told has gone, which the next look at its socket shows.
  [[maybe_unused]] const Status sent = found->second.stream.Send(frame);
}

void StoreServer::Loop::ExpirePatience(TimePoint now) {
  std::vector<MemberId> tired;
  for (const auto& [id, member] : members_) {
    if (member.waits != Waits::kNot && member.answer_by <= now) tired.push_back(id);
  }
  for (const MemberId id : tired) {
    const auto found = members_.find(id);
    if (found == members_.end()) continue;
    Status status;
    if (found->second.waits == Waits::kForMeeting) {
      status = rendezvous_.Expire(id, now);
      status = status.WithMessage(status.message() + acceptor_->RejectionSummary());
    } else {
      const double waited = std::chrono::duration<double>(now - found->second.asked).count();
      status = Error(StatusCode::kTimeout, "nobody set the key '{}' within {:.3g} s",
                     found->second.key, waited);
    }
    Answer(id, ErrorReply{status});
  }
}

void StoreServer::Loop::Drop(MemberId id) {
  const auto found = members_.find(id);
  rendezvous_.Leave(id);
  close_on_fork_.Remove(found->second.stream.fd());
  members_.erase(found);
}

// Nothing of a round is left once somebody of a later one is here.
Status StoreServer::Loop::Enter(std::uint64_t round) {
  if (round == round_) return Status::Ok();
  const Status over = Error(StatusCode::kShutDown,
                            "round {} of this job is over, because round {} has begun: a process "
                            "that was started for the old one cannot join",
                            std::min(round, round_), std::max(round, round_));
  if (round < round_) return over;
  RefuseAll(over);
  round_ = round;
  rendezvous_ = RendezvousState(rendezvous_.generation());
  values_.clear();
  value_bytes_ = 0;
  return Status::Ok();
}

void StoreServer::Loop::RefuseAll(const Status& why) {
  RendezvousState::Outcome outcome{{}, ErrorReply{why}};
  for (const auto& [id, member] : members_) {
    if (member.waits != Waits::kNot) outcome.members.push_back(id);
  }
  Deliver(outcome);
}

Result<std::unique_ptr<StoreServer>> StoreServer::Start(const SocketAddress& address,
                                                        const JobCredentials& credentials,
                                                        SecurityMode security_mode) {
  auto acceptor = Acceptor::Open(
      address,
      {.credentials = {.job_id = JobAttempt::Of(credentials.job_id).job, .key = credentials.key},
       .control = security_mode,
       .data = security_mode});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  auto loop = std::make_unique<Loop>(std::move(*acceptor));
  if (Status status = loop->Start(); !status.ok()) return Fail(std::move(status));
  return std::unique_ptr<StoreServer>(new StoreServer(std::move(loop)));
}

StoreServer::StoreServer(std::unique_ptr<Loop> loop) : loop_(std::move(loop)) {}
StoreServer::~StoreServer() = default;

const SocketAddress& StoreServer::address() const { return loop_->address(); }
void StoreServer::CloseInForkedChild() noexcept { loop_->CloseInForkedChild(); }

}  // namespace hora
