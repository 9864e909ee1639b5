#include "hora/parameter_server/client.h"

#include <poll.h>

#include <algorithm>
#include <cerrno>
#include <deque>
#include <string>
#include <unordered_map>
#include <utility>

#include "hora/base/format.h"
#include "hora/kernels/codec/encoded_tensor.h"
#include "hora/net/connect.h"
#include "hora/net/network_thread.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "hora/parameter_server/key_sharding.h"
#include "hora/parameter_server/server.h"

namespace hora {
namespace {

constexpr Duration kAskEvery = std::chrono::seconds(1);
// Servers say who is late when the patience ends; what they say is on its way for so long.
constexpr Duration kAnswerDelay = std::chrono::seconds(5);
// For one that hangs up during the first handshake: with another key it always does.
constexpr Duration kFirstHandshake = std::chrono::seconds(2);
constexpr Duration kBetweenAttempts = std::chrono::milliseconds(50);
constexpr Duration kRestPatience = std::chrono::seconds(1);

std::vector<std::string> NamesOf(const std::vector<SocketAddress>& addresses) {
  std::vector<std::string> names;
  for (const SocketAddress& address : addresses) names.push_back(address.ToString());
  return names;
}

}  // namespace

class ParameterClient::Conversation {
 public:
  explicit Conversation(Options options)
      : options_(std::move(options)), ring_(NamesOf(options_.servers)) {
    for (const SocketAddress& address : options_.servers) links_.push_back({.address = address});
  }

  Status Hold(const PushMessage* push, std::span<SharedTensor> tensors);
  void Pause();
  std::uint64_t staleness() const { return staleness_; }

 private:
  struct Piece {
    SharedTensor* tensor;
    std::size_t begin;
    std::size_t length;
    std::string encoded{};  // what is pushed, if a codec is to be used
    bool is_answered = false;
  };
  struct Link {
    SocketAddress address;
    std::optional<FrameStream> stream{};
    std::unordered_map<std::uint64_t, Piece> shards{};
    std::deque<std::uint64_t> unsent{};
    std::deque<std::uint64_t> offers{};
    std::size_t unanswered = 0;
    TimePoint heard{};                   // an answer, or the beginning
    std::optional<TimePoint> lost_at{};  // until the next answer
  };

  void Spread(std::span<SharedTensor> tensors);
  void EncodePush(std::uint64_t key, Piece& shard);
  Status Connect(Link& link);
  static void Lose(Link& link);
  Status Advance(Link& link);
  Status Send(Link& link);
  Status Receive(Link& link);
  Status Take(Link& link, const ShardMessage& message);
  Frame Request(const Link& link, std::uint64_t key) const;
  Frame Offer(const Link& link, std::uint64_t key) const;
  Status Wait();

  const Options options_;
  const KeySharding ring_;
  std::vector<Link> links_;
  const PushMessage* push_ = nullptr;  // what pushes have in common; null: reads
  std::uint64_t staleness_ = 0;
  std::unordered_map<std::uint64_t, std::vector<float>> lost_;  // by codecs, of each piece
};

Status ParameterClient::Conversation::Hold(const PushMessage* push,
                                           std::span<SharedTensor> tensors) {
  push_ = push;
  Spread(tensors);
  Status status;
  while (status.ok()) {
    bool is_complete = true;
    bool has_lost = false;
    for (Link& link : links_) {
      if (link.unanswered == 0) continue;
      if (!link.stream) status = Connect(link);
      if (status.ok()) status = Advance(link);
      if (status.code() == StatusCode::kPeerFailed && link.stream) {
        Lose(link);
        has_lost = true;
        status = Status::Ok();
      }
      if (!status.ok()) break;
      is_complete = is_complete && link.unanswered == 0;
    }
    if (!status.ok()) break;
    if (is_complete) return Status::Ok();
    if (!has_lost) status = Wait();
  }
  for (Link& link : links_) link.stream.reset();  // they are out of step
  return status;
}

void ParameterClient::Conversation::Lose(Link& link) {
  link.stream.reset();
  if (link.lost_at) poll(nullptr, 0, PollTimeoutMs(Now() + kBetweenAttempts));  // again
  if (!link.lost_at) link.lost_at = Now();
}

void ParameterClient::Conversation::Spread(std::span<SharedTensor> tensors) {
  for (Link& link : links_) {
    link.shards.clear();
    link.unsent.clear();
    link.offers.clear();
    link.heard = Now();
    link.lost_at.reset();
  }
  for (SharedTensor& tensor : tensors) {
    for (std::size_t begin = 0; begin < tensor.values.size(); begin += kMaxShardElements) {
      const std::uint64_t key = CombineHashes(tensor.name, begin);
      const std::size_t length = std::min(kMaxShardElements, tensor.values.size() - begin);
      Link& link = links_[ring_.ServerOf(key)];
      Piece& shard = link.shards.emplace(key, Piece{&tensor, begin, length}).first->second;
      // On one host, encoding takes longer than what it saves.
      const Compression& how = tensor.compression;
      const bool is_worth_it = how.inside_hosts || !link.address.IsLoopback();
      if (push_ != nullptr && how.is_on() && is_worth_it) EncodePush(key, shard);
      link.unsent.push_back(key);
    }
  }
  for (Link& link : links_) link.unanswered = link.shards.size();
}

// Once for each step, also if the piece is sent again. What does not count may be an infinity,
// which would stay in what is lost.
void ParameterClient::Conversation::EncodePush(std::uint64_t key, Piece& shard) {
  if (shard.tensor->push.empty() || push_->weight == 0) return;
  const Compression& how = shard.tensor->compression;
  std::span<float> lost;
  if (how.feedback) {
    std::vector<float>& memory = lost_[key];
    memory.resize(shard.length);
    lost = memory;
  }
  shard.encoded.resize(EncodedTensorBytes(how, shard.length));
  EncodeTensor(how, shard.tensor->push.subspan(shard.begin, shard.length), lost,
               std::as_writable_bytes(std::span(shard.encoded)).data());
}

// Blocks while there is no server; the others answer meanwhile into their sockets.
Status ParameterClient::Conversation::Connect(Link& link) {
  const TimePoint deadline = link.lost_at.value_or(Now()) + options_.reconnect_timeout;
  const auto dial = [&]() -> Result<UniqueFd> {
    for (;;) {
      if (Status status = options_.interrupted(); !status.ok()) return Fail(std::move(status));
      const TimePoint until = std::min(deadline, Now() + kAskEvery);
      Result<UniqueFd> socket = Dial(link.address, until);
      if (socket || Now() < until || until == deadline) return socket;
    }
  };
  const Handshake::Options handshake{
      .role = Handshake::Role::kDialer,
      .security_mode = options_.security_mode.value_or(DefaultSecurityMode(link.address)),
      .credentials = options_.credentials,
      .self = {
          .rank = options_.rank, .generation = 0, .channel_id = {.kind = ChannelId::Kind::kParameters}}};
  const Duration timeout = link.lost_at ? options_.reconnect_timeout : kFirstHandshake;
  Result<Channel> channel = ConnectAuthenticated(dial, handshake, deadline, timeout);
  if (!channel) {
    return Error(channel.error(), "the parameter server at {} cannot be reached: {}",
                 link.address.ToString(), channel.error().message());
  }
  link.stream.emplace(std::move(*channel), kMaxServerMessageBytes);
  link.offers.clear();
  link.unsent.clear();
  for (const auto& [key, shard] : link.shards) {
    if (!shard.is_answered) link.unsent.push_back(key);
  }
  // Whether that works, the next message shows.
  [[maybe_unused]] const Status sent = link.stream->Send(EncodeServerMessage(options_.group));
  return Status::Ok();
}

Status ParameterClient::Conversation::Advance(Link& link) {
  const Status sent = Send(link);
  // What a server that hangs up has said before is worth reading.
  if (Status received = Receive(link); !received.ok()) return received;
  if (!sent.ok()) return sent;
  const Duration timeout = std::chrono::milliseconds(options_.group.timeout_ms) + kAnswerDelay;
  if (link.unanswered == 0 || Now() < link.heard + timeout) return Status::Ok();
  return Error(StatusCode::kTimeout, "the parameter server at {} does not answer",
               link.address.ToString());
}

Status ParameterClient::Conversation::Send(Link& link) {
  for (;;) {
    const Result<bool> flushed = link.stream->Flush();
    if (!flushed) return flushed.error();
    if (!*flushed) return Status::Ok();
    std::deque<std::uint64_t>& next = link.offers.empty() ? link.unsent : link.offers;
    if (next.empty()) return Status::Ok();
    const std::uint64_t key = next.front();
    next.pop_front();
    Frame frame = &next == &link.offers ? Offer(link, key) : Request(link, key);
    if (Status status = link.stream->Send(std::move(frame)); !status.ok()) return status;
  }
}

Status ParameterClient::Conversation::Receive(Link& link) {
  while (link.unanswered != 0) {
    const auto frame = link.stream->Receive();
    if (!frame) return frame.error();
    if (!frame->has_value()) return Status::Ok();
    const Result<ServerMessage> said = DecodeServerMessage(**frame);
    if (!said) return said.error();
    link.heard = Now();
    if (const auto* refused = std::get_if<ErrorMessage>(&*said)) {
      return Error(static_cast<StatusCode>(refused->code), "the parameter server at {}: {}",
                   link.address.ToString(), refused->text);
    }
    if (const auto* missing = std::get_if<MissingMessage>(&*said);
        missing != nullptr && link.shards.contains(missing->key)) {
      link.offers.push_back(missing->key);
      link.unsent.push_back(missing->key);
      if (Status status = Send(link); !status.ok()) return status;
    } else if (const auto* shard = std::get_if<ShardMessage>(&*said)) {
      link.lost_at.reset();
      if (Status status = Take(link, *shard); !status.ok()) return status;
    }
  }
  return Status::Ok();
}

Status ParameterClient::Conversation::Take(Link& link, const ShardMessage& message) {
  const auto found = link.shards.find(message.key);
  if (found == link.shards.end() || found->second.is_answered) return Status::Ok();
  Piece& shard = found->second;
  SharedTensor& tensor = *shard.tensor;
  if (message.data.size() != shard.length * (message.moments + 1)) {
    return Error(StatusCode::kMismatch,
                 "the parameter server at {} has {} numbers where this worker has {}: do all "
                 "ranks have the same parameters?",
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

Frame ParameterClient::Conversation::Request(const Link& link, std::uint64_t key) const {
  if (push_ == nullptr) return EncodeServerMessage(ReadMessage{key});
  const Piece& shard = link.shards.at(key);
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

Frame ParameterClient::Conversation::Offer(const Link& link, std::uint64_t key) const {
  const Piece& shard = link.shards.at(key);
  const SharedTensor& tensor = *shard.tensor;
  std::vector<float> data;
  const auto add = [&](std::span<const float> all) {
    const std::span<const float> part = all.subspan(shard.begin, shard.length);
    data.insert(data.end(), part.begin(), part.end());
  };
  add(tensor.values);
  const bool has_moments = push_ != nullptr;  // who reads has none yet
  for (const std::span<float> moment : tensor.moments) {
    if (has_moments) add(moment);
  }
  return EncodeServerMessage(
      ShardMessage{.key = key,
                   .updates = tensor.updates,
                   .moments = static_cast<std::uint32_t>(data.size() / shard.length - 1),
                   .data = data});
}

Status ParameterClient::Conversation::Wait() {
  std::vector<pollfd> watched;
  for (const Link& link : links_) {
    if (link.unanswered == 0) continue;
    const int events = POLLIN | (link.stream->is_sending() ? POLLOUT : 0);
    watched.push_back({link.stream->fd(), static_cast<short>(events), 0});
  }
  const int count = poll(watched.data(), watched.size(), PollTimeoutMs(Now() + kAskEvery));
  return count > 0 ? Status::Ok() : options_.interrupted();
}

void ParameterClient::Conversation::Pause() {
  const TimePoint deadline = Now() + kRestPatience;
  for (Link& link : links_) {
    if (!link.stream) continue;
    Status status = link.stream->Send(EncodeServerMessage(PauseMessage{}));
    while (status.ok() && link.stream->is_sending() &&
           AwaitSocket(link.stream->fd(), POLLOUT, deadline)) {
      const Result<bool> flushed = link.stream->Flush();
      if (!flushed) status = flushed.error();
    }
    // Nobody waits for long for a worker without a connection.
    if (!status.ok() || link.stream->is_sending()) link.stream.reset();
  }
}

ParameterClient::ParameterClient(Options options)
    : conversation_(std::make_unique<Conversation>(std::move(options))) {}

ParameterClient::~ParameterClient() = default;

Status ParameterClient::Exchange(std::uint64_t step, double weight,
                                 std::span<SharedTensor> tensors) {
  PushMessage push;
  push.step = step;
  push.weight = weight;
  return conversation_->Hold(&push, tensors);
}

Status ParameterClient::Read(std::span<SharedTensor> tensors) {
  return conversation_->Hold(nullptr, tensors);
}

void ParameterClient::Pause() { conversation_->Pause(); }

std::uint64_t ParameterClient::staleness() const { return conversation_->staleness(); }

}  // namespace hora
