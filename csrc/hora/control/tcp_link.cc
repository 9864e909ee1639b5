#include "hora/control/tcp_link.h"

#include <poll.h>

#include <utility>

#include "hora/net/socket/io.h"

namespace hora {

TcpLink::TcpLink(Channel channel, int neighbor, std::shared_ptr<PeerNetwork> network,
                 std::function<void()> wake)
    : channel_(std::move(channel)),
      neighbor_(neighbor),
      network_(std::move(network)),
      reader_(MakeControlFrameReader(neighbor)) {
  network_->Watch(channel_.fd(), std::move(wake));
}

TcpLink::~TcpLink() { network_->Unwatch(channel_.fd()); }

Status TcpLink::Send(std::span<const std::byte> frame, bool /*urgent*/) {
  if (Status status = CheckFrame(frame, neighbor_); !status.ok()) return status;
  if (!status_.ok() || closed_.load()) return status_;
  // Buffer the prefix with the frame, so that both go into one record.
  unsent_.Append(PrefixOf(frame));
  unsent_.Append(frame);
  Flush();
  return status_;
}

bool TcpLink::Flush() {
  while (!closed_.load() && !unsent_.empty()) {
    const auto taken = channel_.Write(unsent_.bytes());
    if (!taken) {
      Disconnect(taken.error());
      break;
    }
    if (*taken == 0) {
      has_unsent_.store(true);
      return false;
    }
    unsent_.Drop(*taken);
  }
  if (closed_.load()) unsent_.Clear();
  const Result<bool> flushed = closed_.load() ? Result<bool>(true) : channel_.Flush();
  if (!flushed) Disconnect(flushed.error());
  const bool done = !flushed || *flushed;
  has_unsent_.store(!done);
  return done;
}

void TcpLink::Disconnect(const Status& cause) {
  closed_.store(true);
  // Heartbeats reports dead peers. Any other error indicates an attack or a bug.
  if (cause.code() != StatusCode::kPeerFailed && status_.ok()) status_ = cause;
}

bool TcpLink::Receive(std::vector<std::byte>& frame) {
  if (!status_.ok() || closed_.load()) return false;
  const bool received =
      reader_.Receive([this](std::span<std::byte> to) { return ReadSome(to); }, frame, status_);
  if (!status_.ok()) closed_.store(true);
  return received;
}

std::size_t TcpLink::ReadSome(std::span<std::byte> to) {
  const Result<std::size_t> got = channel_.Read(to);
  if (!got) Disconnect(got.error());
  has_unread_.store(channel_.HasUnread());
  return got.value_or(0);
}

bool TcpLink::NeedsAttention() const {
  if (closed_.load()) return false;
  if (has_unread_.load() || IsReady(channel_.fd(), POLLIN)) return true;
  return has_unsent_.load() && IsReady(channel_.fd(), POLLOUT);
}

void TcpLink::Arm() {
  if (!closed_.load()) network_->Rearm(channel_.fd());
}

}  // namespace hora
