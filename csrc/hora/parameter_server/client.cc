#include "hora/parameter_server/client.h"

#include <poll.h>

#include <algorithm>
#include <deque>
#include <string>
#include <unordered_map>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/kernels/codec/encoded_tensor.h"
#include "hora/net/connect.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "hora/parameter_server/server.h"

namespace hora {
namespace {

constexpr Duration kTimeoutCheckInterval = std::chrono::seconds(1);
// Extra time after the timeout to receive the server's error, which names the late workers.
constexpr Duration kReplyGracePeriod = std::chrono::seconds(5);
// Retry the first handshake only briefly: a server with a different key always rejects it.
constexpr Duration kFirstHandshakeRetry = std::chrono::seconds(2);
constexpr Duration kReconnectDelay = std::chrono::milliseconds(50);
constexpr Duration kNotifyTimeout = std::chrono::seconds(1);

std::vector<std::string> NamesOf(const std::vector<SocketAddress>& addresses) {
  std::vector<std::string> names;
  for (const SocketAddress& address : addresses) names.push_back(address.ToString());
  return names;
}

}  // namespace

struct ParameterClient::ShardRequest {
  SharedTensor* tensor;
  std::size_t begin;
  std::size_t length;
  std::string encoded{};  // the compressed push; empty if uncompressed
  bool is_answered = false;
};

struct ParameterClient::Link {
  SocketAddress address;
  std::optional<FrameStream> stream{};
  std::unordered_map<std::uint64_t, ShardRequest> shards{};
  std::deque<std::uint64_t> unsent{};
  std::deque<std::uint64_t> unseeded{};
  std::size_t unanswered = 0;
  TimePoint last_reply{};              // time of the last reply, or the start of the call
  std::optional<TimePoint> lost_at{};  // set from a disconnect until the next reply
};

ParameterClient::ParameterClient(Options options)
    : options_(std::move(options)), sharding_(NamesOf(options_.servers)) {
  for (const SocketAddress& address : options_.servers) links_.push_back({.address = address});
}

ParameterClient::~ParameterClient() = default;

Status ParameterClient::Run(const PushMessage* push, std::uint64_t revision,
                            std::span<SharedTensor> tensors) {
  push_ = push;
  revision_ = revision;
  AssignShards(tensors);
  TimePoint check_at = NextCancellationCheck(Now() + kTimeoutCheckInterval);
  Status status;
  while (status.ok()) {
    bool is_complete = true;
    bool has_lost = false;
    for (Link& link : links_) {
      if (link.unanswered == 0) continue;
      if (!link.stream) status = Connect(link);
      if (status.ok()) status = Advance(link);
      if (status.code() == StatusCode::kPeerFailed && link.stream) {
        Disconnect(link);
        has_lost = true;
        status = Status::Ok();
      }
      if (!status.ok()) break;
      is_complete = is_complete && link.unanswered == 0;
    }
    if (!status.ok()) break;
    if (is_complete) return Status::Ok();
    if (!has_lost) status = Wait(check_at);
  }
  for (Link& link : links_) link.stream.reset();  // their pending replies would be stale
  return status;
}

void ParameterClient::Disconnect(Link& link) {
  link.stream.reset();
  // Back off if the connection closes again before any reply.
  if (link.lost_at) poll(nullptr, 0, PollTimeoutMs(Now() + kReconnectDelay));
  if (!link.lost_at) link.lost_at = Now();
}

void ParameterClient::AssignShards(std::span<SharedTensor> tensors) {
  for (Link& link : links_) {
    link.shards.clear();
    link.unsent.clear();
    link.unseeded.clear();
    link.last_reply = Now();
    link.lost_at.reset();
  }
  for (SharedTensor& tensor : tensors) {
    for (std::size_t begin = 0; begin < tensor.values.size(); begin += kMaxShardElements) {
      const std::uint64_t key = CombineHashes(tensor.name, begin);
      const std::size_t length = std::min(kMaxShardElements, tensor.values.size() - begin);
      if (revision_ != 0 && std::ranges::equal(tensor.values.subspan(begin, length),
                                               tensor.push.subspan(begin, length))) {
        continue;  // the edit does not affect this shard
      }
      Link& link = links_[sharding_.ServerOf(key)];
      ShardRequest& shard =
          link.shards.emplace(key, ShardRequest{&tensor, begin, length}).first->second;
      // On the loopback interface, encoding costs more time than it saves.
      const Compression& compression = tensor.compression;
      const bool should_encode = compression.inside_hosts || !link.address.IsLoopback();
      if (push_ != nullptr && compression.is_on() && should_encode) EncodePush(shard);
      link.unsent.push_back(key);
    }
  }
  for (Link& link : links_) link.unanswered = link.shards.size();
}

// Compresses a push once per step, even if the push is resent. A push of weight 0 is skipped
// because it may hold infinities, which would stay in the residual.
void ParameterClient::EncodePush(ShardRequest& shard) const {
  if (shard.tensor->push.empty() || push_->weight == 0) return;
  const Compression& compression = shard.tensor->compression;
  std::span<float> residual = shard.tensor->residual;
  if (!residual.empty()) residual = residual.subspan(shard.begin, shard.length);
  shard.encoded.resize(EncodedTensorBytes(compression, shard.length));
  EncodeTensor(compression, shard.tensor->push.subspan(shard.begin, shard.length), residual,
               std::as_writable_bytes(std::span(shard.encoded)).data());
}

// Blocks until the server is reachable. Meanwhile, replies of other servers queue in their sockets.
Status ParameterClient::Connect(Link& link) {
  const TimePoint deadline = link.lost_at.value_or(Now()) + options_.reconnect_timeout;
  const auto dial = [&] { return Dial(link.address, deadline); };
  const Handshake::Options handshake{
      .role = Handshake::Role::kDialer,
      .security_mode = options_.security_mode.value_or(DefaultSecurityMode(link.address)),
      .credentials = options_.credentials,
      .self = {.rank = options_.rank,
               .generation = 0,
               .channel_id = {.kind = ChannelId::Kind::kParameters}},
      .peer_name = link.address.ToString()};
  const Duration timeout = link.lost_at ? options_.reconnect_timeout : kFirstHandshakeRetry;
  Result<Channel> channel = ConnectAuthenticated(dial, handshake, deadline, timeout);
  if (!channel) {
    return Error(channel.error(), "cannot reach the parameter server at {}",
                 channel.error().message());
  }
  link.stream.emplace(std::move(*channel), kMaxServerMessageBytes);
  link.unseeded.clear();
  link.unsent.clear();
  for (const auto& [key, shard] : link.shards) {
    if (!shard.is_answered) link.unsent.push_back(key);
  }
  // A failure shows up at the next send or receive.
  [[maybe_unused]] const Status sent = link.stream->Send(EncodeServerMessage(options_.group));
  return Status::Ok();
}

Status ParameterClient::Advance(Link& link) {
  const Status sent = Send(link);
  // Even if sending failed, the server may have sent an error before it closed the connection.
  if (Status received = Receive(link); !received.ok()) return received;
  if (!sent.ok()) return sent;
  const Duration timeout = std::chrono::milliseconds(options_.group.timeout_ms) + kReplyGracePeriod;
  if (link.unanswered == 0 || Now() < link.last_reply + timeout) return Status::Ok();
  return Error(StatusCode::kTimeout, "timed out: the parameter server at {} does not answer",
               link.address.ToString());
}

Status ParameterClient::Send(Link& link) {
  for (;;) {
    const Result<bool> flushed = link.stream->Flush();
    if (!flushed) return flushed.error();
    if (!*flushed) return Status::Ok();
    std::deque<std::uint64_t>& next = link.unseeded.empty() ? link.unsent : link.unseeded;
    if (next.empty()) return Status::Ok();
    const std::uint64_t key = next.front();
    next.pop_front();
    Frame frame = &next == &link.unseeded ? EncodeSeed(link, key) : EncodeRequest(link, key);
    if (Status status = link.stream->Send(std::move(frame)); !status.ok()) return status;
  }
}

Status ParameterClient::Receive(Link& link) {
  while (link.unanswered != 0) {
    const auto frame = link.stream->Receive();
    if (!frame) return frame.error();
    if (!frame->has_value()) return Status::Ok();
    const Result<ServerMessage> message = DecodeServerMessage(**frame);
    if (!message) return WithPeerName(link.stream->peer_name(), message.error());
    link.last_reply = Now();
    if (const auto* error = std::get_if<ErrorMessage>(&*message)) {
      return Error(static_cast<StatusCode>(error->code), "the parameter server at {}: {}",
                   link.address.ToString(), error->text);
    }
    if (const auto* missing = std::get_if<MissingMessage>(&*message);
        missing != nullptr && link.shards.contains(missing->key)) {
      link.unseeded.push_back(missing->key);
      link.unsent.push_back(missing->key);
      if (Status status = Send(link); !status.ok()) return status;
    } else if (const auto* shard = std::get_if<ShardMessage>(&*message)) {
      link.lost_at.reset();
      if (Status status = HandleReply(link, *shard); !status.ok()) return status;
    }
  }
  return Status::Ok();
}

Status ParameterClient::HandleReply(Link& link, const ShardMessage& message) {
  const auto found = link.shards.find(message.key);
  if (found == link.shards.end() || found->second.is_answered) return Status::Ok();
  ShardRequest& shard = found->second;
  SharedTensor& tensor = *shard.tensor;
  if (message.data.size() != shard.length * (message.moments + 1)) {
    return Error(StatusCode::kMismatch,
                 "size mismatch: the parameter server at {} has {} elements where this worker has "
                 "{}. Check that all ranks have the same parameters",
                 link.address.ToString(), message.data.size() / (message.moments + 1),
                 shard.length);
  }
  const auto part = [&](std::size_t index) {
    return message.data.subspan(index * shard.length, shard.length);
  };
  std::ranges::copy(part(0), tensor.values.subspan(shard.begin).begin());
  for (std::size_t i = 0; i < std::min<std::size_t>(message.moments, tensor.moments.size()); ++i) {
    std::ranges::copy(part(i + 1), tensor.moments[i].subspan(shard.begin).begin());
  }
  tensor.updates = std::max(tensor.updates, message.updates);
  if (push_ != nullptr && message.slowest <= push_->step) {
    staleness_ = std::max(staleness_, push_->step + 1 - message.slowest);
  }
  shard.is_answered = true;
  --link.unanswered;
  return Status::Ok();
}

Frame ParameterClient::EncodeRequest(const Link& link, std::uint64_t key) const {
  const ShardRequest& shard = link.shards.at(key);
  if (revision_ != 0) {
    return EncodeServerMessage(
        EditMessage{.key = key,
                    .revision = revision_,
                    .before = shard.tensor->values.subspan(shard.begin, shard.length),
                    .after = shard.tensor->push.subspan(shard.begin, shard.length)});
  }
  if (push_ == nullptr) return EncodeServerMessage(ReadMessage{key});
  PushMessage push = *push_;
  push.key = key;
  push.rule = shard.tensor->rule;
  if (!shard.encoded.empty()) {
    push.codec = static_cast<std::uint32_t>(shard.tensor->compression.codec);
    push.share = shard.tensor->compression.share;
    push.encoded = shard.encoded;
  } else if (!shard.tensor->push.empty()) {
    push.data = shard.tensor->push.subspan(shard.begin, shard.length);
  }
  return EncodeServerMessage(push);
}

Frame ParameterClient::EncodeSeed(const Link& link, std::uint64_t key) const {
  const ShardRequest& shard = link.shards.at(key);
  const SharedTensor& tensor = *shard.tensor;
  std::vector<float> data;
  const auto add = [&](std::span<const float> all) {
    const std::span<const float> part = all.subspan(shard.begin, shard.length);
    data.insert(data.end(), part.begin(), part.end());
  };
  add(tensor.values);
  // A worker that only reads has no moments yet.
  if (push_ != nullptr) std::ranges::for_each(tensor.moments, add);
  return EncodeServerMessage(
      ShardMessage{.key = key,
                   .updates = tensor.updates,
                   .moments = static_cast<std::uint32_t>(data.size() / shard.length - 1),
                   .data = data});
}

// Checks for cancellation at `check_at`, even if data keeps arriving, and advances that time.
Status ParameterClient::Wait(TimePoint& check_at) {
  std::vector<pollfd> watched;
  for (const Link& link : links_) {
    if (link.unanswered == 0) continue;
    const int events = POLLIN | (link.stream->is_sending() ? POLLOUT : 0);
    watched.push_back({link.stream->fd(), static_cast<short>(events), 0});
  }
  const int count = poll(watched.data(), watched.size(), PollTimeoutMs(check_at));
  if (count > 0 && Now() < check_at) return Status::Ok();
  check_at = NextCancellationCheck(Now() + kTimeoutCheckInterval);
  return CheckCancelled();
}

void ParameterClient::Notify(const ServerMessage& message) {
  const TimePoint deadline = Now() + kNotifyTimeout;
  for (Link& link : links_) {
    if (!link.stream) continue;
    Status status = link.stream->Send(EncodeServerMessage(message));
    while (status.ok() && link.stream->is_sending() &&
           AwaitSocket(link.stream->fd(), POLLOUT, deadline)) {
      const Result<bool> flushed = link.stream->Flush();
      if (!flushed) status = flushed.error();
    }
    // If the message was not sent, disconnect: the server then waits only briefly for this worker.
    if (!status.ok() || link.stream->is_sending()) link.stream.reset();
  }
}

Status ParameterClient::Exchange(std::uint64_t step, double weight,
                                 std::span<SharedTensor> tensors) {
  const PushMessage push{.step = step, .weight = weight};
  return Run(&push, 0, tensors);
}

}  // namespace hora
