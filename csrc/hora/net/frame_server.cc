#include "hora/net/frame_server.h"

#include <poll.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/io.h"

namespace hora {

FrameServer::FrameServer(std::unique_ptr<Acceptor> acceptor, const Options& options,
                         Handler& handler)
    : acceptor_(std::move(acceptor)), options_(options), handler_(handler) {}

Status FrameServer::Start() {
  return thread_.Start(options_.thread_name, [this] {
    while (!thread_.stopping()) PollOnce();
    handler_.OnStop();
  });
}

void FrameServer::CloseInForkedChild() noexcept {
  acceptor_->CloseInForkedChild();
  close_on_fork_.CloseAll();
  thread_.CloseInForkedChild();
}

void FrameServer::PollOnce() {
  std::vector<pollfd> fds{{thread_.wake_fd(), POLLIN, 0}, {acceptor_->fd(), POLLIN, 0}};
  const std::size_t first_client = fds.size();
  std::vector<ClientId> ids;
  for (const auto& [id, client] : clients_) {
    const int events = POLLIN | (client.stream.is_sending() ? POLLOUT : 0);
    fds.push_back({client.stream.fd(), static_cast<short>(events), 0});
    ids.push_back(id);
  }
  const TimePoint deadline = std::min(acceptor_->deadline(), handler_.NextDeadline());
  poll(fds.data(), fds.size(), PollTimeoutMs(deadline));
  if (fds[0].revents != 0) thread_.ClearWake();
  for (std::size_t i = 0; i < ids.size(); ++i) {
    // Serving one client may have closed another.
    if (fds[first_client + i].revents != 0 && clients_.contains(ids[i])) Serve(ids[i]);
  }
  for (AcceptedConnection& accepted : acceptor_->Poll()) Add(std::move(accepted));
  handler_.OnPoll(Now());
}

void FrameServer::Add(AcceptedConnection accepted) {
  if (accepted.peer.channel_id.kind != options_.kind) return;  // the peer dialed the wrong port
  const ClientId id = next_id_++;
  close_on_fork_.Add(accepted.channel.fd());
  clients_.emplace(id, Client{FrameStream(std::move(accepted.channel), options_.max_message_bytes),
                              accepted.peer});
  Serve(id);  // the channel may have buffered a message during the handshake
}

void FrameServer::Serve(ClientId id) {
  FrameStream& stream = clients_.at(id).stream;
  if (const Status status = Flush(id, stream); !status.ok()) return Close(id, status, status);
  for (;;) {
    const auto message = stream.Receive();
    if (!message) return Close(id, message.error(), message.error());
    if (!message->has_value()) return;
    const Status status = handler_.OnMessage(id, **message);
    if (!status.ok()) return Close(id, status);
  }
}

Status FrameServer::Flush(ClientId id, FrameStream& stream) {
  for (;;) {
    const Result<bool> flushed = stream.Flush();
    if (!flushed) return flushed.error();
    Frame frame = *flushed ? handler_.NextFrame(id) : nullptr;
    if (frame == nullptr) return Status::Ok();
    if (Status status = stream.Send(std::move(frame)); !status.ok()) return status;
  }
}

void FrameServer::Send(ClientId id, Frame frame) {
  (void)clients_.at(id).stream.Send(std::move(frame));
}

void FrameServer::SendQueued(ClientId id) { (void)Flush(id, clients_.at(id).stream); }

void FrameServer::Close(ClientId id, const Status& cause) {
  Close(id, cause, WithPeerName(client(id).stream.peer_name(), cause));
}

void FrameServer::Close(ClientId id, const Status& cause, const Status& logged) {
  // Closing the connection is how clients normally leave.
  if (cause.code() != StatusCode::kPeerFailed) {
    const int rank = client(id).info.rank;
    Log(LogLevel::kWarning, -1,
        fmt::format("{} closed the connection to {} at {}", options_.name,
                    rank < 0 ? "a client" : fmt::format("rank {}", rank), logged.message()));
  }
  handler_.OnClose(id, cause);
  Discard(id);
}

void FrameServer::Discard(ClientId id) {
  close_on_fork_.Remove(client(id).stream.fd());
  clients_.erase(id);
}

}  // namespace hora
