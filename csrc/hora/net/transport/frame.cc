#include "hora/net/transport/frame.h"

#include <limits>

#include "hora/base/format.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

// Returns `frame` without the fields that its kind does not use.
TransportFrame UsedFields(const TransportFrame& frame) {
  using enum TransportFrame::Kind;
  TransportFrame used{.kind = frame.kind};
  switch (frame.kind) {
    case kInline:
    case kEager:
    case kOffer:
      used.tag = frame.tag;
      used.length = frame.length;
      used.message = frame.message;
      [[fallthrough]];
    case kCredit:
      used.context = frame.context;
      [[fallthrough]];
    case kDrained:
    case kReleased:
    case kWatch:
    case kAcknowledge:
    case kResume:
      used.value = frame.value;
      break;
    case kSharedChunk:
    case kChunk:
      if (frame.kind == kSharedChunk) used.slot = frame.slot;
      if (frame.kind == kChunk) used.tag.operation = PackedBytesOf(frame);
      used.length = frame.length;
      used.value = frame.value;
      [[fallthrough]];
    case kWithdraw:
    case kReady:
    case kDecline:
      used.message = frame.message;
      break;
    default:
      break;
  }
  return used;
}

bool HasValidSizes(const TransportFrame& frame) {
  using enum TransportFrame::Kind;
  switch (frame.kind) {
    case kInline:
      return frame.value <= kMaxInlineBytes;
    case kEager:
    case kCredit:
      return frame.value > 0 && frame.value <= kEagerCredit;
    case kChunk:
    case kSharedChunk:
      return frame.length > 0 && frame.length <= kChunkBytes && frame.slot < kOutboxSlots &&
             frame.value <= kMaxMessageBytes && PackedBytesOf(frame) < frame.length;
    case kOffer:
      return frame.value <= kMaxMessageBytes;
    default:
      return frame.value <= std::numeric_limits<std::int64_t>::max() / 2;
  }
}

}  // namespace

TransportFrame ChunkFrame(std::uint64_t message, std::size_t offset, std::size_t bytes,
                          std::size_t packed_bytes) {
  return {.kind = TransportFrame::Kind::kChunk,
          .length = static_cast<std::uint32_t>(bytes),
          .message = message,
          .value = offset,
          .tag = {.operation = packed_bytes}};
}

FrameHeader EncodeTransportFrame(const TransportFrame& frame) {
  FrameHeader header{static_cast<std::byte>(frame.kind)};
  const std::span<std::byte> bytes(header);
  StoreLittle(bytes.subspan(2), frame.slot);
  StoreLittle(bytes.subspan(4), frame.length);
  StoreLittle(bytes.subspan(8), frame.context);
  StoreLittle(bytes.subspan(16), frame.message);
  StoreLittle(bytes.subspan(24), frame.value);
  StoreLittle(bytes.subspan(32), frame.tag.operation);
  StoreLittle(bytes.subspan(40), frame.tag.signature);
  StoreLittle(bytes.subspan(48), frame.tag.step);
  return header;
}

Result<TransportFrame> DecodeTransportFrame(std::span<const std::byte, kFrameHeaderBytes> header) {
  using enum TransportFrame::Kind;
  const TransportFrame frame{.kind = static_cast<TransportFrame::Kind>(header[0]),
                             .slot = LoadLittle<std::uint16_t>(header.subspan(2)),
                             .length = LoadLittle<std::uint32_t>(header.subspan(4)),
                             .context = LoadLittle<std::uint64_t>(header.subspan(8)),
                             .message = LoadLittle<std::uint64_t>(header.subspan(16)),
                             .value = LoadLittle<std::uint64_t>(header.subspan(24)),
                             .tag = {.operation = LoadLittle<std::uint64_t>(header.subspan(32)),
                                     .signature = LoadLittle<std::uint64_t>(header.subspan(40)),
                                     .step = LoadLittle<std::uint64_t>(header.subspan(48))}};
  if (frame.kind < kInline || frame.kind > kGoodbye) {
    return Fail(InvalidFrame(frame, "an unknown kind"));
  }
  if (header[1] != std::byte{0} || frame != UsedFields(frame)) {
    return Fail(InvalidFrame(frame, "a nonzero unused field"));
  }
  if (!HasValidSizes(frame)) return Fail(InvalidFrame(frame, "a size that is out of range"));
  return frame;
}

Status InvalidFrame(const TransportFrame& frame, const char* fault) {
  return Error(StatusCode::kPeerFailed,
               "received a frame with {} (kind {}, message {}, value {}, length {}, slot {})",
               fault, static_cast<int>(frame.kind), frame.message, frame.value, frame.length,
               frame.slot);
}

}  // namespace hora
