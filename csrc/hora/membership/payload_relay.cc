#include "hora/membership/payload_relay.h"

#include <poll.h>

#include <algorithm>
#include <map>
#include <utility>
#include <variant>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/rank_set.h"
#include "hora/membership/store/message.h"
#include "hora/membership/store/rendezvous_replies.h"
#include "hora/net/connect.h"
#include "hora/net/frame_stream.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

Result<StoreMessage> AwaitMessage(FrameStream& stream, TimePoint deadline) {
  while (true) {
    const auto frame = stream.Receive();
    if (!frame) return Fail(frame.error());
    if (frame->has_value()) return DecodeStoreMessage(**frame);
    if (AwaitSocket(stream.fd(), POLLIN, deadline)) continue;
    if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
    return Fail(Error(StatusCode::kTimeout, "{}: timed out", stream.peer_name()));
  }
}

// A child closes the connection once it has read the payloads, and sends nothing before.
bool HasChildLeft(FrameStream& stream) { return !stream.Flush() || !stream.Receive(); }

}  // namespace

Result<std::vector<std::string>> FetchPayloads(std::vector<SocketAddress> addresses,
                                               const Handshake::Options& handshake, int size,
                                               TimePoint deadline) {
  const auto dial = [&, is_retry = false]() mutable {
    // The address whose handshake has failed may belong to another host.
    if (std::exchange(is_retry, true)) std::ranges::rotate(addresses, addresses.begin() + 1);
    return DialAny(addresses, deadline, /*retry_refused=*/false);
  };
  // The parent answers the handshake only once it has the payloads itself.
  Result<Channel> channel =
      ConnectAuthenticated(dial, handshake, deadline, kRetryAfterCloseFor, deadline - Now());
  if (!channel) return Fail(std::move(channel.error()));
  FrameStream stream(std::move(*channel), kMaxStoreReplyBytes);
  Result<StoreMessage> message = AwaitMessage(stream, deadline);
  if (!message) return Fail(std::move(message.error()));
  auto* const reply = std::get_if<RendezvousReply>(&*message);
  if (reply == nullptr || reply->relay_fan_out != 0) {
    return Fail(Error(StatusCode::kInternal, "{}: unexpected message", stream.peer_name()));
  }
  Result<RendezvousResult> result = ReadReply(std::move(*reply), handshake.self.rank, size);
  if (!result) return Fail(std::move(result.error()));
  return std::move(result->payloads);
}

Status ServePayloads(Acceptor& acceptor, const RendezvousResult& result,
                     const std::vector<int>& children, TimePoint deadline) {
  const Result<Frame> frame =
      EncodeStoreMessage(RendezvousReply{result.generation, result.payloads});
  if (!frame) return frame.error();
  acceptor.set_generation(result.generation);  // ranks that are further along may dial already
  RankSet absent;
  for (const int child : children) absent.Add(child);
  std::map<int, FrameStream> streams;  // by child
  while (true) {
    for (AcceptedConnection& accepted : acceptor.Poll()) {
      const PeerInfo& peer = accepted.peer;
      const bool is_child = peer.channel_id.kind == ChannelId::Kind::kStore &&
                            peer.generation == result.generation && peer.rank >= 0 &&
                            absent.Contains(peer.rank);
      if (!is_child) continue;
      absent.Remove(peer.rank);
      FrameStream stream(std::move(accepted.channel), kMaxStoreRequestBytes);
      if (stream.Send(*frame).ok()) streams.emplace(peer.rank, std::move(stream));
    }
    std::vector<pollfd> entries{{.fd = acceptor.fd(), .events = POLLIN, .revents = 0}};
    for (auto entry = streams.begin(); entry != streams.end();) {
      FrameStream& stream = entry->second;
      if (HasChildLeft(stream)) {
        entry = streams.erase(entry);
        continue;
      }
      const auto events = static_cast<short>(stream.is_sending() ? POLLOUT : POLLIN);
      entries.push_back({.fd = stream.fd(), .events = events, .revents = 0});
      ++entry;
    }
    if (absent.empty() && streams.empty()) return Status::Ok();
    if (Status status = CheckCancelled(); !status.ok()) return status;
    if (Now() >= deadline) {
      for (const auto& [child, stream] : streams) absent.Add(child);
      return Error(StatusCode::kTimeout,
                   "timed out waiting for rank{} {} to fetch the addresses of the job from {}",
                   absent.count() == 1 ? "" : "s", absent.ToString(), acceptor.address().ToString())
          .WithReason(ErrorReason::kUnreachable, absent);
    }
    const TimePoint wake_at = NextCancellationCheck(std::min(deadline, acceptor.deadline()));
    poll(entries.data(), entries.size(), PollTimeoutMs(wake_at));
  }
}

}  // namespace hora
