#include "hora/membership/store/server.h"

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <variant>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/random.h"
#include "hora/base/stop_detection.h"
#include "hora/membership/store/job_attempt.h"
#include "hora/membership/store/message.h"
#include "hora/membership/store/rendezvous_replies.h"
#include "hora/membership/store/rendezvous_state.h"
#include "hora/net/frame_server.h"
#include "hora/net/socket/io.h"
#include "hora/net/store.h"

namespace hora {
namespace {

constexpr std::size_t kMaxKeys = 65'536;
constexpr std::size_t kMaxTotalValueBytes = 256u << 20;
// The server sends a timeout error at most this long before the client's deadline, so that the
// error arrives in time.
constexpr Duration kMaxReplyLead = std::chrono::milliseconds(250);

static_assert(kMaxStoreKeyBytes + kMaxStoreValueBytes + 1024 <= kMaxStoreRequestBytes);

RunningDeadline ReplyDeadline(std::uint32_t timeout_ms) {
  const Duration timeout = std::chrono::milliseconds(timeout_ms);
  return RunningDeadline(Now() + timeout - std::min<Duration>(timeout / 8, kMaxReplyLead));
}

// Random, so that a restarted store does not repeat the generations of its predecessor.
std::uint64_t FirstGeneration() { return (SecureRandom() >> 32 << 16) + 1; }

}  // namespace

// The store protocol. The private methods run on the server's thread.
class StoreServer::Impl final : public StoreServer, public FrameServer::Handler {
 public:
  explicit Impl(std::unique_ptr<Acceptor> acceptor)
      : server_(std::move(acceptor),
                {.name = "the store",
                 .thread_name = "hora-store",
                 .kind = ChannelId::Kind::kStore,
                 .max_message_bytes = kMaxStoreRequestBytes},
                *this) {}
  ~Impl() override { server_.Stop(); }

  Status StartThread() { return server_.Start(); }
  const SocketAddress& address() const override { return server_.address(); }
  std::vector<SocketAddress> addresses() const override { return server_.addresses(); }
  void CloseInForkedChild() noexcept override { server_.CloseInForkedChild(); }

 private:
  using ClientId = FrameServer::ClientId;
  struct PendingRequest {
    RunningDeadline deadline;
    std::optional<std::string> key{};  // the key of a Get; nullopt for a rendezvous
    TimePoint received = Now();
  };

  Status OnMessage(ClientId id, std::span<const std::byte> message) override {
    Result<StoreMessage> decoded = DecodeStoreMessage(message);
    if (!decoded) return decoded.error();
    const FrameServer::Client& client = server_.client(id);
    if (pending_.contains(id) || client.stream.is_sending()) {
      return Error(StatusCode::kInternal,
                   "the client sent a request before receiving its last reply");
    }
    Status status = EnterAttempt(client.info.generation);
    if (status.ok()) status = Dispatch(id, *decoded);
    if (!status.ok()) Reply(id, ErrorReply{status});
    return Status::Ok();
  }

  void OnClose(ClientId id, const Status& /*cause*/) override {
    rendezvous_.Leave(id);
    pending_.erase(id);
  }

  TimePoint NextDeadline() const override {
    TimePoint deadline = TimePoint::max();
    for (const auto& [id, request] : pending_)
      deadline = std::min(deadline, request.deadline.next_check());
    return deadline;
  }

  void OnPoll(TimePoint now) override {
    ReportIncompatiblePeer();
    ExpireTimeouts(now);
  }

  void OnStop() override {
    FailPending(Error(StatusCode::kPeerFailed, "the store at {} was shut down by its process",
                      server_.address().ToString()));
  }

  Status Dispatch(ClientId id, StoreMessage& message) {
    if (auto* join = std::get_if<RendezvousRequest>(&message)) return Handle(id, std::move(*join));
    if (auto* set = std::get_if<SetRequest>(&message)) return Handle(id, std::move(*set));
    if (auto* get = std::get_if<GetRequest>(&message)) return Handle(id, std::move(*get));
    return Error(StatusCode::kInternal, "the client sent a reply instead of a request");
  }

  Status Handle(ClientId id, RendezvousRequest request) {
    if (request.payload.size() > kMaxStoreValueBytes) {
      return Error(StatusCode::kInvalidArgument,
                   "rendezvous payload of rank {} too large: {} bytes (at most {})", request.rank,
                   request.payload.size(), kMaxStoreValueBytes);
    }
    // An earlier connection of this rank may have closed without the server noticing yet.
    const std::optional<ClientId> earlier = rendezvous_.WaitingAs(request.rank);
    if (earlier && HasClosed(server_.client(*earlier).stream.fd())) rendezvous_.Leave(*earlier);
    pending_.insert_or_assign(id, PendingRequest{.deadline = ReplyDeadline(request.timeout_ms)});
    server_.acceptor().ExpectConnections(static_cast<std::size_t>(request.size));
    const std::string& peer = server_.client(id).stream.peer_name();
    const std::uint64_t send_limit = request.send_limit;
    auto outcome = rendezvous_.Arrive(id, std::move(request), peer, Now());
    if (outcome && std::holds_alternative<RendezvousReply>(outcome->reply)) {
      for (const auto& part : PlanReplies(std::move(*outcome), send_limit)) Deliver(part);
    } else if (outcome) {
      Deliver(*outcome);
    }
    return Status::Ok();
  }

  Status Handle(ClientId id, SetRequest request) {
    if (Status status = CheckEntrySize(request.key, request.value); !status.ok()) return status;
    if (request.key == kErrorKey || request.key == kPeerExitKey) {
      const ErrorReason reason =
          request.key == kPeerExitKey ? ErrorReason::kPeerExited : ErrorReason::kPeerInitFailed;
      const Status error(StatusCode::kInvalidArgument, std::move(request.value), reason);
      Deliver(rendezvous_.ReportError(server_.client(id).info.rank, error, Now()));
      Reply(id, SetReply{});
      return Status::Ok();
    }
    const auto found = values_.find(request.key);
    const std::size_t replaced = found == values_.end() ? 0 : found->second.size();
    const std::size_t bytes = value_bytes_ - replaced + request.value.size();
    if ((found == values_.end() && values_.size() >= kMaxKeys) || bytes > kMaxTotalValueBytes) {
      return Error(StatusCode::kResource,
                   "the store is full: it holds {} keys (limit {}) and {} bytes (limit {})",
                   values_.size(), kMaxKeys, value_bytes_, kMaxTotalValueBytes);
    }
    value_bytes_ = bytes;
    RendezvousState::Outcome outcome{{}, GetReply{request.value}};
    for (const auto& [waiter, pending] : pending_) {
      if (pending.key == request.key) outcome.members.push_back(waiter);
    }
    values_.insert_or_assign(std::move(request.key), std::move(request.value));
    Deliver(outcome);
    Reply(id, SetReply{});
    return Status::Ok();
  }

  Status Handle(ClientId id, GetRequest request) {
    if (request.key == kWaitingRanksKey) {
      GetReply reply;
      for (const auto& [waiter, pending] : pending_) {
        reply.value += fmt::format(" {}", server_.client(waiter).info.rank);
      }
      Reply(id, reply);
    } else if (const auto found = values_.find(request.key); found != values_.end()) {
      Reply(id, GetReply{found->second});
    } else {
      pending_.insert_or_assign(id, PendingRequest{.deadline = ReplyDeadline(request.timeout_ms),
                                                   .key = std::move(request.key)});
    }
    return Status::Ok();
  }

  // The first request of a later attempt discards all state of the current attempt but the racks.
  Status EnterAttempt(std::uint64_t attempt) {
    if (attempt == attempt_) return Status::Ok();
    const Status stale =
        Error(StatusCode::kShutDown,
              "attempt {} of this job is over, because attempt {} has begun: a process "
              "that was started for the old attempt cannot join",
              std::min(attempt, attempt_), std::max(attempt, attempt_));
    if (attempt < attempt_) return stale;
    FailPending(stale);
    attempt_ = attempt;
    rendezvous_ = RendezvousState(rendezvous_.generation());
    std::erase_if(values_, [](const auto& entry) { return entry.first != kMeasuredRacksKey; });
    value_bytes_ = values_.empty() ? 0 : values_.begin()->second.size();
    return Status::Ok();
  }

  // A rejected rank can never arrive, so the other ranks should not wait for their timeout.
  void ReportIncompatiblePeer() {
    const std::optional<Status> cause = server_.acceptor().TakeIncompatiblePeerError();
    if (!cause) return;
    const Status error = Error(*cause, "the store at {} rejected a process of this job: {}",
                               server_.address().ToString(), cause->message());
    Deliver(rendezvous_.FailBeforeStart(error, Now()));
  }

  void ExpireTimeouts(TimePoint now) {
    for (auto next = pending_.begin(); next != pending_.end();) {
      auto& [id, request] = *next++;  // Reply erases this entry
      if (!request.deadline.HasPassed(now)) continue;
      Status error;
      if (request.key) {
        const double waited = Seconds(now - request.received);
        error = Error(StatusCode::kTimeout, "timed out: the key '{}' was not set within {:.3g} s",
                      *request.key, waited);
      } else {
        error = rendezvous_.Expire(id, now);
        error = error.WithMessage(error.message() + server_.acceptor().RejectionSummary());
      }
      Reply(id, ErrorReply{error});
    }
  }

  void FailPending(const Status& error) {
    RendezvousState::Outcome outcome{{}, ErrorReply{error}};
    for (const auto& [id, request] : pending_) outcome.members.push_back(id);
    Deliver(outcome);
  }

  void Reply(ClientId id, const StoreMessage& reply) { Deliver({{id}, reply}); }

  void Deliver(const RendezvousState::Outcome& outcome) {
    if (outcome.members.empty()) return;
    Result<Frame> frame = EncodeStoreMessage(outcome.reply);
    if (!frame) frame = EncodeStoreMessage(ErrorReply{frame.error()});
    for (const ClientId id : outcome.members) {
      pending_.erase(id);
      server_.Send(id, *frame);
    }
  }

  std::map<ClientId, PendingRequest> pending_;
  std::uint64_t attempt_ = 0;  // the latest JobAttempt seen; the next three members belong to it
  RendezvousState rendezvous_{FirstGeneration()};
  std::unordered_map<std::string, std::string> values_;
  std::size_t value_bytes_ = 0;
  FrameServer server_;
};

Result<std::unique_ptr<StoreServer>> StoreServer::Start(const SocketAddress& address,
                                                        const JobCredentials& credentials,
                                                        SecurityMode security_mode,
                                                        const std::vector<SocketAddress>& others) {
  auto acceptor = Acceptor::Open(
      TcpListener::OpenAll({address}, others),
      {.credentials = {.job_id = JobAttempt::Of(credentials.job_id).job, .key = credentials.key},
       .control = security_mode,
       .data = security_mode});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  auto impl = std::make_unique<Impl>(std::move(*acceptor));
  if (Status status = impl->StartThread(); !status.ok()) return Fail(std::move(status));
  return std::unique_ptr<StoreServer>(std::move(impl));
}

}  // namespace hora
