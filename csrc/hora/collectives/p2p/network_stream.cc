#include "hora/collectives/p2p/network_stream.h"

#include <algorithm>

namespace hora {
namespace {

constexpr std::size_t kMaxWriteBytes = 256u << 10;
constexpr std::size_t kMaxUnsentWrites = 16;

}  // namespace

Result<std::size_t> NetworkStream::Write(std::span<const std::byte> head,
                                         std::span<const std::byte> body) {
  if (const Result<bool> flushed = Flush(); !flushed) return Fail(flushed.error());
  is_flushing_.store(false);
  if (has_left() || messages_.unsent() >= kMaxUnsentWrites) return std::size_t{0};
  body = body.first(std::min(body.size(), kMaxWriteBytes));
  PeerMessages::Message message;
  message.reserve(head.size() + body.size());
  message.insert(message.end(), head.begin(), head.end());
  message.insert(message.end(), body.begin(), body.end());
  messages_.Send(std::move(message));
  return head.size() + body.size();
}

Result<bool> NetworkStream::Flush() {
  messages_.Poll();
  if (const Status& status = messages_.send_status(); !status.ok()) {
    if (status.code() != StatusCode::kShutDown) return Fail(status);
    has_left_.store(true);
    return false;
  }
  is_flushing_.store(messages_.unsent() != 0);
  return !is_flushing_.load();
}

Result<std::size_t> NetworkStream::Read(std::span<std::byte> into) {
  if (offset_ == unread_.size()) {
    if (!messages_.Receive(unread_)) {
      const Status& status = messages_.status();
      if (status.code() == StatusCode::kShutDown) has_left_.store(true);
      if (status.ok() || has_left()) return std::size_t{0};
      return Fail(status);
    }
    offset_ = 0;
    has_received_.store(true);
    if (unread_.empty()) has_left_.store(true);
  }
  const std::size_t count = std::min(into.size(), unread_.size() - offset_);
  std::copy_n(unread_.begin() + static_cast<std::ptrdiff_t>(offset_), count, into.begin());
  offset_ += count;
  has_unread_.store(offset_ < unread_.size());
  return count;
}

bool NetworkStream::can_write() const {
  return messages_.NeedsPoll() || messages_.unsent() < (is_flushing_.load() ? 1 : kMaxUnsentWrites);
}

bool NetworkStream::can_read() const {
  return has_unread_.load() || messages_.has_message() || messages_.NeedsPoll();
}

void NetworkStream::Close() {
  if (!std::exchange(is_closed_, true)) messages_.Send({});
}

void NetworkStream::EndIfUnused() {
  if (!has_received_.load() && !can_read()) has_left_.store(true);
}

}  // namespace hora
