#include "hora/collectives/p2p/tcp_stream.h"

#include <poll.h>

#include <algorithm>
#include <utility>

#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr std::size_t kMaxWriteBytes = 256u << 10;

}  // namespace

TcpStream::TcpStream(Channel channel, std::shared_ptr<PeerNetwork> network,
                     std::function<void()> wake)
    : channel_(std::move(channel)), network_(std::move(network)) {
  network_->Watch(channel_.fd(), std::move(wake));
}

TcpStream::~TcpStream() { network_->Unwatch(channel_.fd()); }

Result<std::size_t> TcpStream::Write(std::span<const std::byte> head,
                                     std::span<const std::byte> body) {
  const Result<bool> is_drained = Flush();
  if (!is_drained) return Fail(is_drained.error());
  if (!*is_drained) return std::size_t{0};
  body = body.first(std::min(body.size(), kMaxWriteBytes));
  unsent_.assign(head.begin(), head.end());
  unsent_.insert(unsent_.end(), body.begin(), body.end());
  sent_ = 0;
  const Result<bool> flushed = Flush();
  if (!flushed) return Fail(flushed.error());
  return head.size() + body.size();
}

Result<bool> TcpStream::Flush() {
  while (sent_ < unsent_.size()) {
    const Result<std::size_t> taken = channel_.Write(std::span(unsent_).subspan(sent_));
    if (!taken) return Fail(taken.error());
    sent_ += *taken;
    if (*taken == 0) break;
  }
  const Result<bool> flushed = channel_.Flush();
  if (!flushed) return flushed;
  const bool is_drained = *flushed && sent_ == unsent_.size();
  has_unsent_.store(!is_drained);
  return is_drained;
}

Result<std::size_t> TcpStream::Read(std::span<std::byte> into) {
  const Result<std::size_t> got = channel_.Read(into);
  has_unread_.store(got && channel_.HasUnread());
  return got;
}

bool TcpStream::can_write() const { return !has_unsent_.load() || IsReady(channel_.fd(), POLLOUT); }

bool TcpStream::can_read() const { return has_unread_.load() || IsReady(channel_.fd(), POLLIN); }

void TcpStream::Arm() { network_->Rearm(channel_.fd()); }

}  // namespace hora
