#include "hora/net/frame_stream.h"

#include <algorithm>
#include <cstdint>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

constexpr std::size_t kGrowthBytes = 64u << 10;  // a message grows with what has come of it

}  // namespace

Frame MakeFrame(std::vector<std::byte> length_and_message) {
  StoreLittle(length_and_message,
              static_cast<std::uint32_t>(length_and_message.size() - kFrameLengthBytes));
  return std::make_shared<const std::vector<std::byte>>(std::move(length_and_message));
}

FrameStream::FrameStream(Channel channel, std::size_t most_bytes)
    : channel_(std::move(channel)), most_bytes_(most_bytes) {}

Status FrameStream::Send(Frame frame) {
  Check(sending_ == nullptr, "a stream sends one message at a time");
  sending_ = std::move(frame);
  sent_ = 0;
  const Result<bool> flushed = Flush();
  return flushed ? Status::Ok() : flushed.error();
}

Result<bool> FrameStream::Flush() {
  if (sending_ == nullptr) return true;
  while (sent_ < sending_->size()) {
    const Result<std::size_t> taken = channel_.Write(std::span(*sending_).subspan(sent_));
    if (!taken) return Fail(taken.error());
    if (*taken == 0) return false;
    sent_ += *taken;
  }
  Result<bool> flushed = channel_.Flush();
  if (flushed && *flushed) sending_ = nullptr;
  return flushed;
}

Result<std::optional<std::span<const std::byte>>> FrameStream::Receive() {
  if (std::exchange(is_read_, false)) {
    received_ = 0;
    message_.clear();
  }
  for (;;) {
    std::span<std::byte> into;
    if (received_ < kFrameLengthBytes) {
      into = std::span(length_).subspan(received_);
    } else {
      const std::size_t bytes = LoadLittle<std::uint32_t>(length_);
      if (bytes > most_bytes_) {
        return Fail(Error(StatusCode::kInternal,
                          "{}: the peer sent a message of {} bytes; at most {} are allowed",
                          peer_name(), bytes, most_bytes_));
      }
      const std::size_t have = received_ - kFrameLengthBytes;
      if (have == bytes) break;
      if (have == message_.size()) message_.resize(std::min(bytes, have + kGrowthBytes));
      into = std::span(message_).subspan(have);
    }
    const Result<std::size_t> got = channel_.Read(into);
    if (!got) return Fail(got.error());
    if (*got == 0) return std::nullopt;
    received_ += *got;
  }
  is_read_ = true;
  return std::span<const std::byte>(message_);
}

}  // namespace hora
