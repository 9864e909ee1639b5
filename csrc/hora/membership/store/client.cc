#include "hora/membership/store/client.h"

#include <poll.h>

#include <algorithm>
#include <condition_variable>
#include <limits>
#include <mutex>
#include <optional>
#include <utility>
#include <variant>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/random.h"
#include "hora/membership/store/job_attempt.h"
#include "hora/membership/store_stream.h"
#include "hora/net/connect.h"
#include "hora/net/network_thread.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kSetPatience = std::chrono::seconds(30);
// The store waits until the deadline; what it then says (who is missing) is on its way for so long.
constexpr Duration kAnswerDelay = std::chrono::seconds(1);
// Launchers are started by hand, one after the other. Who waits for the first longer says so.
constexpr Duration kSilentWait = std::chrono::seconds(2);

std::uint32_t WholeMillisecondsLeft(TimePoint deadline) {
  const auto left = std::chrono::floor<std::chrono::milliseconds>(deadline - Now()).count();
  return static_cast<std::uint32_t>(
      std::clamp<std::int64_t>(left, 0, std::numeric_limits<std::uint32_t>::max()));
}

class StoreClient final : public Store {
 public:
  StoreClient(const SocketAddress& address, int rank, const JobCredentials& credentials,
              SecurityMode security_mode)
      : address_(address),
        handshake_{
            .role = Handshake::Role::kDialer,
            .security_mode = security_mode,
            .credentials = {.job_id = JobAttempt::Of(credentials.job_id).job, .key = credentials.key},
            .self = {.rank = rank,
                     .generation = JobAttempt::Of(credentials.job_id).number,
                     .channel_id = {}}} {}

  Status Connect(TimePoint deadline, bool patient);

  Result<RendezvousResult> Rendezvous(int rank, int size, const std::string& payload, TimePoint deadline) override;
  Status Set(const std::string& key, const std::string& value) override;
  Result<std::string> Get(const std::string& key, TimePoint deadline) override;

 private:
  // Sends what `request` makes of the time that is left, and waits for an answer of its kind.
  template <class Answer, class MakeRequest>
  Result<Answer> Ask(const std::string& what, TimePoint deadline, MakeRequest request);
  Result<StoreMessage> Converse(const StoreMessage& request, TimePoint deadline);
  Result<StoreMessage> AwaitAnswer(TimePoint deadline);
  Result<UniqueFd> DialPatiently(TimePoint deadline);
  Status About(const Status& cause) const;

  const SocketAddress address_;
  const Handshake::Options handshake_;
  const std::uint64_t client_ = SecureRandom();
  std::mutex mutex_;
  std::condition_variable turn_ends_;
  bool busy_ = false;
  bool has_warned_ = false;            // that it still waits; of whoever has the turn
  std::optional<StoreStream> stream_;  // of whoever has the turn
};

Status StoreClient::Connect(TimePoint deadline, bool patient) {
  const auto dial = [&] {
    return patient ? DialPatiently(deadline) : Dial(address_, deadline, /*patient=*/false);
  };
  Result<Channel> channel = ConnectAuthenticated(dial, handshake_, deadline);
  if (!channel) return About(channel.error());
  stream_.emplace(std::move(*channel), kMaxStoreReplyBytes);
  return Status::Ok();
}

Result<UniqueFd> StoreClient::DialPatiently(TimePoint deadline) {
  const TimePoint silent_until = has_warned_ ? deadline : std::min(deadline, Now() + kSilentWait);
  Result<UniqueFd> socket = Dial(address_, silent_until);
  const bool still_waits = !socket && silent_until < deadline && Now() >= silent_until;
  if (!still_waits) return socket;
  has_warned_ = true;
  const int rank = handshake_.self.rank;
  Log(LogLevel::kWarning, rank,
      fmt::format("rank {} still waits for the job's store: {}; gives up in {:.0f} s. Check that "
                  "the launcher of the first host runs, and listens at this address "
                  "(--master-addr, --master-port)",
                  rank, socket.error().message(),
                  std::chrono::duration<double>(deadline - Now()).count()));
  return Dial(address_, deadline);
}

Result<RendezvousResult> StoreClient::Rendezvous(int rank, int size, const std::string& payload,
                                  TimePoint deadline) {
  if (rank < 0 || rank >= size || payload.size() > kMaxStoreValueBytes) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "rank {} of {} cannot meet the others with {} bytes to tell; allowed are "
                      "ranks 0 to {} and {} bytes",
                      rank, size, payload.size(), size - 1, kMaxStoreValueBytes));
  }
  Result<RendezvousReply> answer = Ask<RendezvousReply>(
      fmt::format("rank {} waits for the others", rank), deadline, [&](std::uint32_t timeout_ms) {
        return RendezvousRequest{rank, size, client_, timeout_ms, payload};
      });
  if (!answer) return Fail(std::move(answer.error()));
  if (answer->payloads.size() != static_cast<std::size_t>(size)) {
    return Fail(About(
        Error(StatusCode::kInternal, "it tells of {} ranks, not {}", answer->payloads.size(), size)));
  }
  return RendezvousResult{answer->generation, std::move(answer->payloads)};
}

Status StoreClient::Set(const std::string& key, const std::string& value) {
  if (key.size() > kMaxStoreKeyBytes || value.size() > kMaxStoreValueBytes) {
    return Error(StatusCode::kInvalidArgument,
                 "a key of {} bytes, at most {}, with a value of {} bytes, at most {}", key.size(),
                 kMaxStoreKeyBytes, value.size(), kMaxStoreValueBytes);
  }
  const Result<SetReply> answer =
      Ask<SetReply>(fmt::format("setting '{}'", key), Now() + kSetPatience, [&](std::uint32_t) {
        return SetRequest{key, value};
      });
  return answer ? Status::Ok() : answer.error();
}

Result<std::string> StoreClient::Get(const std::string& key, TimePoint deadline) {
  if (key.size() > kMaxStoreKeyBytes) {
    return Fail(Error(StatusCode::kInvalidArgument, "a key of {} bytes, at most {}", key.size(),
                      kMaxStoreKeyBytes));
  }
  Result<GetReply> answer = Ask<GetReply>(fmt::format("waiting for '{}'", key), deadline,
                                            [&](std::uint32_t timeout_ms) {
                                              return GetRequest{key, timeout_ms};
                                            });
  if (!answer) return Fail(std::move(answer.error()));
  return std::move(answer->value);
}

template <class Answer, class MakeRequest>
Result<Answer> StoreClient::Ask(const std::string& what, TimePoint deadline, MakeRequest request) {
  {
    std::unique_lock lock(mutex_);
    if (!turn_ends_.wait_until(lock, deadline, [&] { return !busy_; })) {
      return Fail(About(Error(StatusCode::kTimeout,
                              "{}: another thread has waited for an answer all the time", what)));
    }
    busy_ = true;
  }
  Status status;
  // An idle connection may have ended meanwhile, with a store that was started anew.
  if (stream_ && HasClosed(stream_->fd())) stream_.reset();
  if (!stream_) status = Connect(deadline, /*patient=*/false);
  Result<StoreMessage> answer =
      status.ok() ? Converse(request(WholeMillisecondsLeft(deadline)), deadline + kAnswerDelay)
                  : Fail(std::move(status));
  // Without its answer the connection is out of step; to close it is to leave the meeting.
  if (!answer) stream_.reset();
  {
    const std::lock_guard lock(mutex_);
    busy_ = false;
  }
  turn_ends_.notify_one();
  if (!answer) {
    return Fail(answer.error().WithMessage(what + ": " + answer.error().message()));
  }
  if (ErrorReply* refusal = std::get_if<ErrorReply>(&*answer)) return Fail(std::move(refusal->status));
  if (Answer* right = std::get_if<Answer>(&*answer)) return std::move(*right);
  return Fail(
      About(Error(StatusCode::kInternal, "{}: it gave the answer to another request", what)));
}

Result<StoreMessage> StoreClient::Converse(const StoreMessage& request, TimePoint deadline) {
  Result<Frame> frame = MakeStoreFrame(request);
  if (!frame) return Fail(std::move(frame.error()));
  // What a store that ends has said before is worth reading.
  const Status sent = stream_->Send(std::move(*frame));
  Result<StoreMessage> answer = AwaitAnswer(deadline);
  if (!answer && !sent.ok()) return Fail(About(sent));
  return answer;
}

Result<StoreMessage> StoreClient::AwaitAnswer(TimePoint deadline) {
  for (;;) {
    Result<std::optional<StoreMessage>> answer = stream_->Receive();
    if (!answer) return Fail(About(answer.error()));
    if (answer->has_value()) return std::move(**answer);
    const Result<bool> flushed = stream_->Flush();
    const bool sends = flushed && !*flushed;
    if (!AwaitSocket(stream_->fd(), sends ? POLLIN | POLLOUT : POLLIN, deadline)) {
      if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
      return Fail(About(
          Error(StatusCode::kTimeout, "no answer in time: is its host overloaded or cut off?")));
    }
  }
}

// Most causes begin with the address.
Status StoreClient::About(const Status& cause) const {
  const std::string address = address_.ToString();
  const bool named = cause.message().starts_with(address);
  return Error(cause, "the store at {}{}", named ? "" : address + ": ", cause.message());
}

}  // namespace

Result<std::unique_ptr<Store>> ConnectToStore(const SocketAddress& address, int rank,
                                              const JobCredentials& credentials,
                                              SecurityMode security_mode, TimePoint deadline) {
  auto client = std::make_unique<StoreClient>(address, rank, credentials, security_mode);
  if (Status status = client->Connect(deadline, /*patient=*/true); !status.ok()) {
    return Fail(std::move(status));
  }
  return std::unique_ptr<Store>(std::move(client));
}

Status PublishErrorToStore(const SocketAddress& address, int rank, const JobCredentials& credentials,
                 SecurityMode security_mode, const Status& error, TimePoint deadline) {
  const auto store = ConnectToStore(address, rank, credentials, security_mode, deadline);
  if (!store) return store.error();
  const bool exited = error.reason() == ErrorReason::kPeerExited;
  return (*store)->Set(std::string(exited ? kPeerExitKey : kErrorKey),
                       error.message().substr(0, kMaxStoreValueBytes));
}

}  // namespace hora
