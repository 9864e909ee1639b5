#include "hora/net/frame_stream.h"

#include <algorithm>
#include <utility>

#include "hora/base/check.h"

namespace hora {

Frame MakeFrame(std::vector<std::byte> length_and_message) {
  std::ranges::copy(PrefixOf(std::span(length_and_message).subspan(kFrameLengthBytes)),
                    length_and_message.begin());
  return std::make_shared<const std::vector<std::byte>>(std::move(length_and_message));
}

FrameStream::FrameStream(Channel channel, std::size_t max_bytes)
    : channel_(std::move(channel)), reader_(max_bytes, peer_name() + ": the peer sent a message") {}

Status FrameStream::Send(Frame frame) {
  Check(sending_ == nullptr, "the previous frame is still being sent");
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
  Status status;
  const auto read = [&](std::span<std::byte> into) {
    const Result<std::size_t> got = channel_.Read(into);
    if (!got) status = got.error();
    return got.value_or(0);
  };
  if (reader_.Next(read, status)) return reader_.message();
  if (!status.ok()) return Fail(std::move(status));
  return std::nullopt;
}

}  // namespace hora
