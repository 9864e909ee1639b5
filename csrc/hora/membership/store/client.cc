#include "hora/membership/store/client.h"

#include <poll.h>

#include <algorithm>
#include <condition_variable>
#include <limits>
#include <optional>
#include <utility>
#include <variant>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/base/random.h"
#include "hora/base/stop_detection.h"
#include "hora/membership/store/job_attempt.h"
#include "hora/membership/store/message.h"
#include "hora/membership/store/rendezvous_replies.h"
#include "hora/net/connect.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/offer.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kMinSetTimeout = std::chrono::seconds(30);
// All ranks connect at once. A rank that gave up early would only add to the load of the store.
constexpr Duration kStoreHandshakeTimeout = std::chrono::minutes(1);
// The store replies at the deadline, naming the missing ranks. The client waits this much longer.
constexpr Duration kReplyGracePeriod = std::chrono::seconds(1);
// Launchers may be started by hand, one by one. A rank warns after waiting this long for the store.
constexpr Duration kWarnAfter = std::chrono::seconds(2);

// Returns the timeout field of a request, rounded down so that it never exceeds the deadline.
std::uint32_t RequestTimeoutMs(TimePoint deadline) {
  const auto left = std::chrono::floor<std::chrono::milliseconds>(deadline - Now()).count();
  return static_cast<std::uint32_t>(
      std::clamp<std::int64_t>(left, 0, std::numeric_limits<std::uint32_t>::max()));
}

// `cause` must start with the store's address.
Status WithStorePrefix(const Status& cause) {
  return Error(cause, "the store at {}", cause.message());
}

class StoreClient final : public Store {
 public:
  StoreClient(std::vector<SocketAddress> addresses, int rank, const JobCredentials& credentials,
              SecurityMode security_mode, Duration start_timeout)
      : addresses_(std::move(addresses)),
        set_timeout_(std::max(kMinSetTimeout, start_timeout)),
        handshake_{.role = Handshake::Role::kDialer,
                   .security_mode = security_mode,
                   .credentials = {.job_id = JobAttempt::Of(credentials.job_id).job,
                                   .key = credentials.key},
                   .self = {.rank = rank,
                            .generation = JobAttempt::Of(credentials.job_id).number,
                            .channel_id = {}}} {}

  const SocketAddress& address() const { return addresses_.front(); }

  Status Connect(TimePoint deadline, bool wait_for_server) {
    const auto dial = [&, is_retry = false]() mutable {
      if (!wait_for_server) return Dial(address(), deadline, /*retry_refused=*/false);
      // The address whose handshake has failed may belong to another host.
      if (std::exchange(is_retry, true)) std::ranges::rotate(addresses_, addresses_.begin() + 1);
      return DialWithWarning(deadline);
    };
    Result<Channel> channel = ConnectAuthenticated(dial, handshake_, deadline, kRetryAfterCloseFor,
                                                   kStoreHandshakeTimeout);
    if (!channel) return WithStorePrefix(channel.error());
    stream_.emplace(std::move(*channel), kMaxStoreReplyBytes);
    return Status::Ok();
  }

  Result<RendezvousResult> Rendezvous(int rank, int size, const std::string& payload,
                                      TimePoint deadline, std::uint64_t send_limit) override {
    if (rank < 0 || rank >= size || payload.size() > kMaxStoreValueBytes) {
      return Fail(Error(StatusCode::kInvalidArgument,
                        "invalid rendezvous request: rank {} of {} with a payload of {} bytes; "
                        "expected a rank from 0 to {} and at most {} bytes",
                        rank, size, payload.size(), size - 1, kMaxStoreValueBytes));
    }
    Result<RendezvousReply> reply = Call<RendezvousReply>(
        fmt::format("rendezvous of rank {}", rank), deadline, [&](std::uint32_t timeout_ms) {
          return RendezvousRequest{rank, size, client_, timeout_ms, payload, send_limit};
        });
    if (!reply) return Fail(std::move(reply.error()));
    Result<RendezvousResult> result = ReadReply(std::move(*reply), rank, size);
    if (!result) return Fail(StoreError(result.error()));
    return result;
  }

  Status Set(const std::string& key, const std::string& value) override {
    if (Status status = CheckEntrySize(key, value); !status.ok()) return status;
    const auto request = [&](std::uint32_t /*timeout_ms*/) { return SetRequest{key, value}; };
    const auto reply =
        Call<SetReply>(fmt::format("setting '{}'", key), Now() + set_timeout_, request);
    return reply ? Status::Ok() : reply.error();
  }

  Result<std::string> Get(const std::string& key, TimePoint deadline) override {
    if (key.size() > kMaxStoreKeyBytes) {
      return Fail(Error(StatusCode::kInvalidArgument, "store key too long: {} bytes (at most {})",
                        key.size(), kMaxStoreKeyBytes));
    }
    const auto request = [&](std::uint32_t timeout_ms) { return GetRequest{key, timeout_ms}; };
    auto reply = Call<GetReply>(fmt::format("waiting for '{}'", key), deadline, request);
    if (!reply) return Fail(std::move(reply.error()));
    return std::move(reply->value);
  }

 private:
  // Sends `request(timeout_ms)` and waits for a reply of type Reply. `what` prefixes errors.
  template <class Reply, class MakeRequest>
  Result<Reply> Call(const std::string& what, TimePoint deadline, MakeRequest request) {
    {
      MutexLock lock(mutex_);
      if (!idle_.wait_until(lock, deadline, [&]() HORA_REQUIRES(mutex_) { return !busy_; })) {
        return Fail(StoreError(Error(StatusCode::kTimeout,
                                     "{}: timed out waiting for another thread's request to finish",
                                     what)));
      }
      busy_ = true;
    }
    Status status;
    // The idle connection may have closed because the store was restarted.
    if (stream_ && HasClosed(stream_->fd())) stream_.reset();
    if (!stream_) status = Connect(deadline, /*wait_for_server=*/false);
    Result<StoreMessage> reply =
        status.ok() ? RoundTrip(request(RequestTimeoutMs(deadline)), deadline + kReplyGracePeriod)
                    : Fail(std::move(status));
    // Close, or a late reply would answer the next request. Closing also leaves the rendezvous.
    if (!reply) stream_.reset();
    {
      const MutexLock lock(mutex_);
      busy_ = false;
    }
    idle_.notify_one();
    if (!reply) return Fail(Error(reply.error(), "{}: {}", what, reply.error().message()));
    if (ErrorReply* error = std::get_if<ErrorReply>(&*reply)) return Fail(std::move(error->status));
    if (Reply* expected = std::get_if<Reply>(&*reply)) return std::move(*expected);
    return Fail(StoreError(Error(StatusCode::kInternal, "{}: unexpected reply type", what)));
  }

  Result<StoreMessage> RoundTrip(const StoreMessage& request, TimePoint deadline) {
    Result<Frame> frame = EncodeStoreMessage(request);
    if (!frame) return Fail(std::move(frame.error()));
    // Even if sending fails, the store may have sent an error before it closed the connection.
    const Status sent = stream_->Send(std::move(*frame));
    Result<StoreMessage> reply = AwaitReply(deadline);
    if (!reply && !sent.ok()) return Fail(WithStorePrefix(sent));
    return reply;
  }

  Result<StoreMessage> AwaitReply(TimePoint deadline) {
    for (RunningDeadline running(deadline);;) {
      const auto frame = stream_->Receive();
      if (!frame) return Fail(WithStorePrefix(frame.error()));
      if (frame->has_value()) {
        Result<StoreMessage> reply = DecodeStoreMessage(**frame);
        if (reply) return reply;
        return Fail(WithStorePrefix(WithPeerName(stream_->peer_name(), reply.error())));
      }
      const Result<bool> flushed = stream_->Flush();
      const bool is_sending = flushed && !*flushed;
      if (!AwaitSocket(stream_->fd(), is_sending ? POLLIN | POLLOUT : POLLIN, running)) {
        if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
        return Fail(StoreError(
            Error(StatusCode::kTimeout,
                  "timed out waiting for a reply; its host may be overloaded or "
                  "unreachable, or the network may drop large packets (check the MTU)")));
      }
    }
  }

  Result<UniqueFd> DialWithWarning(TimePoint deadline) {
    const TimePoint warn_at = has_warned_ ? deadline : std::min(deadline, Now() + kWarnAfter);
    Result<UniqueFd> socket = DialAny(addresses_, warn_at);
    const bool still_waits = !socket && warn_at < deadline && Now() >= warn_at;
    if (!still_waits) return socket;
    has_warned_ = true;
    const int rank = handshake_.self.rank;
    Log(LogLevel::kWarning, rank,
        fmt::format(
            "rank {} is still waiting for the job's store: {}; times out in {:.0f} s. Check that "
            "the launcher of the first host is running and listens at this address "
            "(--master-addr, --master-port)",
            rank, socket.error().message(), Seconds(deadline - Now())));
    return DialAny(addresses_, deadline);
  }

  Status StoreError(const Status& cause) const {
    return WithStorePrefix(WithPeerName(address().ToString(), cause));
  }

  std::vector<SocketAddress> addresses_;  // constant after the first connection
  const Duration set_timeout_;
  const Handshake::Options handshake_;
  const std::uint64_t client_ = SecureRandom();
  Mutex mutex_;
  std::condition_variable idle_;
  bool busy_ HORA_GUARDED_BY(mutex_) = false;
  // Only the thread that set busy_ uses the following members.
  bool has_warned_ = false;
  std::optional<FrameStream> stream_;
};

}  // namespace

Result<std::unique_ptr<Store>> ConnectToStore(std::string_view offer, int rank,
                                              const JobCredentials& credentials,
                                              SecurityMode security_mode, TimePoint deadline,
                                              SocketAddress* reached) {
  const Result<std::vector<SocketAddress>> addresses = ReadOffer(offer);
  if (!addresses) return Fail(addresses.error());
  auto client =
      std::make_unique<StoreClient>(*addresses, rank, credentials, security_mode, deadline - Now());
  if (Status status = client->Connect(deadline, /*wait_for_server=*/true); !status.ok()) {
    return Fail(std::move(status));
  }
  if (reached != nullptr) *reached = client->address();
  return std::unique_ptr<Store>(std::move(client));
}

Status PublishErrorToStore(std::string_view offer, int rank, const JobCredentials& credentials,
                           SecurityMode security_mode, const Status& error, TimePoint deadline) {
  const auto store = ConnectToStore(offer, rank, credentials, security_mode, deadline);
  if (!store) return store.error();
  const bool exited = error.reason() == ErrorReason::kPeerExited;
  return (*store)->Set(std::string(exited ? kPeerExitKey : kErrorKey),
                       error.message().substr(0, kMaxStoreValueBytes));
}

}  // namespace hora
