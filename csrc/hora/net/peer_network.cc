#include "hora/net/peer_network.h"

#include <poll.h>

#include <algorithm>
#include <array>
#include <mutex>
#include <optional>
#include <string>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/thread_annotations.h"
#include "hora/net/accepted_channels.h"
#include "hora/net/acceptor.h"
#include "hora/net/fd_watcher.h"
#include "hora/net/network_thread.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kMinRedialBackoff = std::chrono::milliseconds(2);  // between connection attempts
constexpr Duration kMaxRedialBackoff = std::chrono::milliseconds(100);
constexpr Duration kAbortCheckInterval = std::chrono::seconds(1);
constexpr Duration kDialTimeout = std::chrono::seconds(3);  // long enough to retransmit a lost SYN

// The first byte that the listener sends on a new channel.
enum class AcceptReply : std::uint8_t {
  kAccepted = 'W',
  kOtherGeneration = 'G',  // usually the listener has not called Begin yet
  kAtCapacity = 'F',
  kInvalidChannel = 'P',
};

std::string DescribeChannel(const ChannelId& channel_id) {
  std::string name;
  switch (channel_id.kind) {
    case ChannelId::Kind::kStore:
      name = "store";
      break;
    case ChannelId::Kind::kControl:
      name = "control";
      break;
    case ChannelId::Kind::kHeartbeat:
      name = "heartbeat";
      break;
    case ChannelId::Kind::kData:
      name = fmt::format("data (lane {}, stripe {})", channel_id.lane, channel_id.stripe);
      break;
    case ChannelId::Kind::kParameters:
      name = "parameters";
      break;
  }
  if (channel_id.process_set != 0) name += fmt::format(" (process set {})", channel_id.process_set);
  return name;
}

bool IsRankToRank(const ChannelId& channel_id) {
  return channel_id.kind == ChannelId::Kind::kControl ||
         channel_id.kind == ChannelId::Kind::kHeartbeat ||
         channel_id.kind == ChannelId::Kind::kData;
}

Result<AcceptReply> AwaitAcceptReply(Channel& channel, TimePoint deadline) {
  std::array<std::byte, 1> bytes{};
  for (;;) {
    const Result<std::size_t> got = channel.Read(bytes);
    if (!got) return Fail(got.error());
    if (*got == bytes.size()) return static_cast<AcceptReply>(bytes.front());
    if (!AwaitSocket(channel.fd(), POLLIN, deadline)) {
      return Fail(Error(StatusCode::kTimeout,
                        "{}: timed out waiting for the peer to accept the channel",
                        channel.peer_name()));
    }
  }
}

}  // namespace

// The network thread, and the state that it shares with callers.
class PeerNetwork::Loop {
 public:
  Loop(PeerNetworkOptions options, std::unique_ptr<Acceptor> acceptor,
       std::unique_ptr<FdWatcher> watcher);
  ~Loop();

  Status Start();
  int rank() const { return options_.rank; }
  const SocketAddress& address() const { return acceptor_->address(); }
  FdWatcher& watcher() { return *watcher_; }

  void Begin(std::uint64_t generation, std::vector<SocketAddress> addresses);
  Result<Channel> Connect(int peer, const ChannelId& channel_id, TimePoint deadline);
  void SetAbortCheck(std::function<Status()> check) { abort_check_ = std::move(check); }
  void Tick(Duration period, std::function<void()> tick);
  void CloseInForkedChild() noexcept;

 private:
  struct Group {
    std::uint64_t generation = 0;  // 0 until Begin
    std::vector<SocketAddress> addresses;
  };

  // These methods run on the network thread.
  void Run();
  TimePoint TickIfDue();
  void Register(AcceptedConnection accepted);
  void PollAcceptor();
  AcceptReply CheckAdmission(const AcceptedConnection& accepted, const Group& group);

  // These run on the caller's thread. DialPeer and TryToDial prefix errors with the peer's address.
  Result<Channel> AwaitAccepted(int peer, const ChannelId& channel_id, TimePoint deadline);
  Result<Channel> DialPeer(int peer, const ChannelId& channel_id, const Group& group,
                           TimePoint deadline);
  // Returns nullopt and sets `last_error` if the attempt should be retried.
  Result<std::optional<Channel>> TryToDial(int peer, const ChannelId& channel_id,
                                           const Group& group, TimePoint deadline,
                                           std::string& last_error);
  Status CheckAborted() const { return abort_check_ == nullptr ? Status::Ok() : abort_check_(); }
  SecurityMode SecurityModeFor(const ChannelId& channel_id) const;
  std::shared_ptr<const Group> group();

  const PeerNetworkOptions options_;
  std::unique_ptr<Acceptor> acceptor_;  // network thread only
  std::unique_ptr<FdWatcher> watcher_;
  AcceptedChannels accepted_;
  std::function<Status()> abort_check_;  // caller's thread only

  std::mutex tick_mutex_;  // held during a tick; acquired before mutex_
  std::function<void()> tick_ HORA_GUARDED_BY(tick_mutex_);

  std::mutex mutex_;
  std::shared_ptr<const Group> group_ HORA_GUARDED_BY(mutex_) = std::make_shared<const Group>();
  Duration tick_period_ HORA_GUARDED_BY(mutex_) = Duration::zero();
  TimePoint next_tick_ HORA_GUARDED_BY(mutex_) = TimePoint::max();
  std::string rejection_summary_ HORA_GUARDED_BY(mutex_);

  NetworkThread thread_;  // declared last because it uses all other members
};

PeerNetwork::Loop::Loop(PeerNetworkOptions options, std::unique_ptr<Acceptor> acceptor,
                        std::unique_ptr<FdWatcher> watcher)
    : options_(std::move(options)), acceptor_(std::move(acceptor)), watcher_(std::move(watcher)) {}

PeerNetwork::Loop::~Loop() {
  accepted_.Close();
  thread_.Stop();
}

Status PeerNetwork::Loop::Start() {
  return thread_.Start("hora-network", [this] { Run(); });
}

void PeerNetwork::Loop::CloseInForkedChild() noexcept {
  acceptor_->CloseInForkedChild();
  close(watcher_->fd());
  accepted_.CloseInForkedChild();
  thread_.CloseInForkedChild();
}

void PeerNetwork::Loop::Begin(std::uint64_t generation, std::vector<SocketAddress> addresses) {
  const std::lock_guard lock(mutex_);
  Check(generation != 0 && group_->generation == 0,
        "Begin must be called once, with a nonzero generation");
  group_ = std::make_shared<const Group>(Group{generation, std::move(addresses)});
}

std::shared_ptr<const PeerNetwork::Loop::Group> PeerNetwork::Loop::group() {
  const std::lock_guard lock(mutex_);
  return group_;
}

void PeerNetwork::Loop::Tick(Duration period, std::function<void()> tick) {
  {
    const std::lock_guard between_ticks(tick_mutex_);
    const std::lock_guard lock(mutex_);
    Check(tick_ == nullptr || tick == nullptr, "a tick callback is already set");
    tick_period_ = period;
    tick_ = std::move(tick);
    next_tick_ = tick_ == nullptr ? TimePoint::max() : Now() + period;
  }
  thread_.Wake();
}

void PeerNetwork::Loop::Run() {
  while (!thread_.stopping()) {
    const TimePoint next_tick = TickIfDue();
    std::array<pollfd, 3> watched{{{thread_.wake_fd(), POLLIN, 0},
                                   {watcher_->fd(), POLLIN, 0},
                                   {acceptor_->fd(), POLLIN, 0}}};
    const TimePoint deadline = std::min(next_tick, acceptor_->deadline());
    poll(watched.data(), watched.size(), PollTimeoutMs(deadline));
    if (watched[0].revents != 0) thread_.ClearWake();
    if (watched[1].revents != 0) watcher_->Dispatch();
    if (watched[2].revents != 0 || acceptor_->deadline() <= Now()) PollAcceptor();
  }
}

TimePoint PeerNetwork::Loop::TickIfDue() {
  const TimePoint now = Now();
  {
    const std::lock_guard lock(mutex_);
    if (now < next_tick_) return next_tick_;
    next_tick_ = std::max(next_tick_ + tick_period_, now);
  }
  {
    const std::lock_guard ticking(tick_mutex_);
    if (tick_ != nullptr) tick_();
  }
  const std::lock_guard lock(mutex_);
  return next_tick_;
}

void PeerNetwork::Loop::PollAcceptor() {
  const std::shared_ptr<const Group> group = this->group();
  acceptor_->set_generation(group->generation);
  if (group->generation != 0) acceptor_->SetJobSize(static_cast<int>(group->addresses.size()));
  for (AcceptedConnection& accepted : acceptor_->Poll()) Register(std::move(accepted));
  std::string summary = acceptor_->RejectionSummary();
  const std::lock_guard lock(mutex_);
  rejection_summary_ = std::move(summary);
}

void PeerNetwork::Loop::Register(AcceptedConnection accepted) {
  const AcceptReply reply = CheckAdmission(accepted, *group());
  const std::array<std::byte, 1> bytes{static_cast<std::byte>(reply)};
  // One byte fits into a new socket's buffer. If the write fails anyway, the dialer retries.
  const Result<std::size_t> taken = accepted.channel.Write(bytes);
  if (!taken || *taken != bytes.size()) return;
  const Result<bool> flushed = accepted.channel.Flush();
  if (!flushed || !*flushed || reply != AcceptReply::kAccepted) return;
  accepted_.Put(accepted.peer.rank, accepted.peer.channel_id, std::move(accepted.channel));
}

AcceptReply PeerNetwork::Loop::CheckAdmission(const AcceptedConnection& accepted,
                                              const Group& group) {
  // Both ends compare the generations exchanged in the handshake, so they reach the same result.
  const std::uint64_t generation = accepted.peer.generation;
  if (generation != accepted.generation || generation != group.generation || generation == 0) {
    return AcceptReply::kOtherGeneration;
  }
  const ChannelId& channel_id = accepted.peer.channel_id;
  const int size = static_cast<int>(group.addresses.size());
  const bool may_dial = accepted.peer.rank > rank() && accepted.peer.rank < size;
  if (!may_dial || !IsRankToRank(channel_id) ||
      accepted.channel.security_mode() != SecurityModeFor(channel_id)) {
    return AcceptReply::kInvalidChannel;
  }
  return accepted_.HasCapacity() ? AcceptReply::kAccepted : AcceptReply::kAtCapacity;
}

SecurityMode PeerNetwork::Loop::SecurityModeFor(const ChannelId& channel_id) const {
  return channel_id.kind == ChannelId::Kind::kData ? options_.data : options_.control;
}

Result<Channel> PeerNetwork::Loop::Connect(int peer, const ChannelId& channel_id,
                                           TimePoint deadline) {
  const std::shared_ptr<const Group> group = this->group();
  const bool is_peer =
      peer >= 0 && peer != rank() && static_cast<std::size_t>(peer) < group->addresses.size();
  if (!is_peer || !IsRankToRank(channel_id)) {
    return Fail(Error(StatusCode::kInternal, "rank {} has no peer {} among {} ranks for {}", rank(),
                      peer, group->addresses.size(), DescribeChannel(channel_id)));
  }
  const std::string peer_name = group->addresses[static_cast<std::size_t>(peer)].ToString();
  const bool dials = peer < rank();
  Result<Channel> channel = dials ? DialPeer(peer, channel_id, *group, deadline)
                                  : AwaitAccepted(peer, channel_id, deadline);
  if (channel) return channel;
  const Status cause = dials ? channel.error() : WithPeerName(peer_name, channel.error());
  return Fail(Error(cause, "rank {} has no {} channel to rank {} at {}", rank(),
                    DescribeChannel(channel_id), peer, cause.message())
                  .WithReason(ErrorReason::kUnreachable, RankSet::Of(peer)));
}

Result<Channel> PeerNetwork::Loop::AwaitAccepted(int peer, const ChannelId& channel_id,
                                                 TimePoint deadline) {
  for (bool is_last = false; !is_last;) {
    const TimePoint until = std::min(deadline, Now() + kAbortCheckInterval);
    is_last = until == deadline;
    std::optional<Channel> channel = accepted_.Take(peer, channel_id, until);
    if (channel) return std::move(*channel);
    if (thread_.stopping()) {
      return Fail(Status(StatusCode::kShutDown, "this process is shutting down its network"));
    }
    if (Status aborted = CheckAborted(); !aborted.ok()) return Fail(std::move(aborted));
  }
  const std::lock_guard lock(mutex_);
  return Fail(Error(StatusCode::kTimeout,
                    "timed out waiting for the peer to connect to {}; check that it is running and "
                    "can reach that "
                    "address{}",
                    address().ToString(), rejection_summary_));
}

Result<Channel> PeerNetwork::Loop::DialPeer(int peer, const ChannelId& channel_id,
                                            const Group& group, TimePoint deadline) {
  std::string last_error;
  TimePoint next_check = Now() + kAbortCheckInterval;
  for (Duration backoff = kMinRedialBackoff;; backoff = std::min(2 * backoff, kMaxRedialBackoff)) {
    Result<std::optional<Channel>> channel =
        TryToDial(peer, channel_id, group, deadline, last_error);
    if (!channel) return Fail(std::move(channel.error()));
    if (channel->has_value()) return std::move(**channel);
    const TimePoint retry_at = Now() + backoff;
    if (retry_at >= deadline) return Fail(Status(StatusCode::kTimeout, last_error));
    if (retry_at >= next_check) {
      if (Status aborted = CheckAborted(); !aborted.ok()) {
        return Fail(
            WithPeerName(group.addresses[static_cast<std::size_t>(peer)].ToString(), aborted));
      }
      next_check = retry_at + kAbortCheckInterval;
    }
    poll(nullptr, 0, PollTimeoutMs(retry_at));
  }
}

Result<std::optional<Channel>> PeerNetwork::Loop::TryToDial(int peer, const ChannelId& channel_id,
                                                            const Group& group, TimePoint deadline,
                                                            std::string& last_error) {
  const auto retry = [&last_error](std::string reason) {
    last_error = std::move(reason);
    return Result<std::optional<Channel>>(std::nullopt);
  };
  const SocketAddress& address = group.addresses[static_cast<std::size_t>(peer)];
  const TimePoint dial_deadline = std::min(deadline, Now() + kDialTimeout);
  Result<UniqueFd> socket = Dial(address, dial_deadline, /*retry_refused=*/false);
  if (!socket && socket.error().code() == StatusCode::kTimeout && dial_deadline < deadline) {
    return retry(socket.error().message());
  }
  if (!socket) return Fail(std::move(socket.error()));
  const Handshake::Options options{
      .role = Handshake::Role::kDialer,
      .security_mode = SecurityModeFor(channel_id),
      .credentials = options_.credentials,
      .self = {.rank = rank(), .generation = group.generation, .channel_id = channel_id},
      .peer_name = address.ToString()};
  const TimePoint attempt_deadline = std::min(deadline, Now() + kHandshakeTimeout);
  PeerInfo remote;
  Result<Channel> channel = Handshake::Run(std::move(*socket), options, attempt_deadline, &remote);
  if (!channel && channel.error().code() == StatusCode::kInvalidArgument) {
    return Fail(std::move(channel.error()));
  }
  if (!channel) return retry(channel.error().message());
  const std::string& name = options.peer_name;
  if (remote.rank != peer) {
    return Fail(
        Error(StatusCode::kPeerFailed, "{}: rank {} listens there instead", name, remote.rank));
  }
  if (remote.generation > group.generation) {
    return Fail(
        Error(StatusCode::kPeerFailed,
              "{}: the peer is in generation {}, but this process is still in {}: the other ranks "
              "have completed a new rendezvous without this process",
              name, remote.generation, group.generation));
  }
  const Result<AcceptReply> reply = AwaitAcceptReply(*channel, attempt_deadline);
  if (!reply) return retry(reply.error().message());
  switch (*reply) {
    case AcceptReply::kAccepted:
      return std::optional<Channel>(std::move(*channel));
    case AcceptReply::kOtherGeneration:
      return retry(
          fmt::format("{}: the peer is in generation {}, this process in {}: the peer has not "
                      "completed the last rendezvous",
                      name, remote.generation, group.generation));
    case AcceptReply::kAtCapacity:
      return retry(name + ": the peer has too many unclaimed connections");
    case AcceptReply::kInvalidChannel:
      break;
  }
  return Fail(Error(StatusCode::kInternal,
                    "{}: the peer rejected this channel (reply {}); check that all ranks were "
                    "started with the same settings",
                    name, static_cast<int>(*reply)));
}

Result<std::unique_ptr<PeerNetwork>> PeerNetwork::Open(PeerNetworkOptions options) {
  auto acceptor = Acceptor::Open(options.bind, {.credentials = options.credentials,
                                                .rank = options.rank,
                                                .control = options.control,
                                                .data = options.data});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  auto watcher = FdWatcher::Open();
  if (!watcher) return Fail(std::move(watcher.error()));
  auto loop = std::make_unique<Loop>(std::move(options), std::move(*acceptor), std::move(*watcher));
  if (Status status = loop->Start(); !status.ok()) return Fail(std::move(status));
  return std::unique_ptr<PeerNetwork>(new PeerNetwork(std::move(loop)));
}

PeerNetwork::PeerNetwork(std::unique_ptr<Loop> loop) : loop_(std::move(loop)) {}
PeerNetwork::~PeerNetwork() = default;

int PeerNetwork::rank() const { return loop_->rank(); }
const SocketAddress& PeerNetwork::address() const { return loop_->address(); }

void PeerNetwork::Begin(std::uint64_t generation, std::vector<SocketAddress> addresses) {
  loop_->Begin(generation, std::move(addresses));
}

Result<Channel> PeerNetwork::Connect(int peer, const ChannelId& channel_id, TimePoint deadline) {
  return loop_->Connect(peer, channel_id, deadline);
}

void PeerNetwork::Watch(int fd, std::function<void()> ready) {
  loop_->watcher().Watch(fd, std::move(ready));
}
void PeerNetwork::Rearm(int fd) { loop_->watcher().Rearm(fd); }
void PeerNetwork::Unwatch(int fd) { loop_->watcher().Unwatch(fd); }

void PeerNetwork::SetAbortCheck(std::function<Status()> check) {
  loop_->SetAbortCheck(std::move(check));
}
void PeerNetwork::Tick(Duration period, std::function<void()> tick) {
  loop_->Tick(period, std::move(tick));
}

void PeerNetwork::CloseInForkedChild() noexcept { loop_->CloseInForkedChild(); }

}  // namespace hora
