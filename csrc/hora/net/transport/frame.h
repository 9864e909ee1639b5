// Wire format of the frames that TcpTransport sends over a connection.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

#include "hora/base/result.h"
#include "hora/net/transport/transport.h"

namespace hora {

// [kind 1] [0] [slot 2] [length 4] [context 8] [message 8] [value 8] [tag 24]
inline constexpr std::size_t kFrameHeaderBytes = 56;
// A connection collects about this many bytes of headers and small payloads for one write.
inline constexpr std::size_t kFrameBufferBytes = 68u << 10;
inline constexpr std::size_t kMaxInlineBytes = 64u << 10;
// Larger payloads are split into chunks, between which the frames of other contexts can pass.
inline constexpr std::size_t kChunkBytes = 256u << 10;
inline constexpr std::size_t kOutboxSlots = 16;
inline constexpr std::uint64_t kMaxMessageBytes = std::uint64_t{1} << 48;

// The bytes that one context may send to a peer before that peer has matched them with receives.
inline constexpr std::uint64_t kEagerCredit = 16u << 20;
// Includes the receiver's bookkeeping, so that the number of empty messages is bounded too.
constexpr std::uint64_t CreditFor(std::uint64_t message_bytes) { return message_bytes + 256; }

// Fields that a kind does not mention are zero. A stripe carries only kChunk, and the kinds from
// kHeartbeat on.
struct TransportFrame {
  enum class Kind : std::uint8_t {
    // These announce `message`, which has `context`, `tag` and `value` bytes. Their `length` is
    // the sender's LinkMeter::Timestamp.
    kInline = 1,  // the payload follows the header
    kEager,       // the payload follows in chunks
    kOffer,       // uses no credit; the payload follows in chunks after kReady
    // These carry `length` bytes of `message`, from the offset `value`.
    kChunk,        // the bytes follow the header, or PackedBytesOf(frame) in their place
    kSharedChunk,  // the bytes are in `slot` of the sender's outbox
    kWithdraw,     // the sender has canceled `message`
    kReady,        // the receiver wants the payload of the offered `message`
    kDecline,      // the receiver has dropped the offered `message`
    kCredit,       // returns `value` bytes of credit to `context`
    kProbe,        // asks for kProbeReply, which shows that the earlier slots are free again
    kProbeReply,
    // These follow the kClose frames of the stripe `value`; see PeerLink::ContinueClosing.
    kDrained,   // the sender has read the peer's kClose
    kReleased,  // the sender no longer reads or repairs the stripe
    kWatch,     // asks for a heartbeat every `value` nanoseconds, or for none if zero
    kHeartbeat,
    kAcknowledge,  // the sender has processed `value` bytes of this connection
    kResume,       // the same, as the first frame of a channel that replaces another
    kClose,        // no chunk follows on this stripe
    kGoodbye,      // the last frame of a connection whose transport is closing
  };

  Kind kind = Kind::kHeartbeat;
  std::uint16_t slot = 0;
  std::uint32_t length = 0;
  std::uint64_t context = 0;
  std::uint64_t message = 0;  // the messages of one direction of a link are numbered from 1
  std::uint64_t value = 0;
  MessageTag tag{};

  friend bool operator==(const TransportFrame&, const TransportFrame&) = default;
};

using FrameHeader = std::array<std::byte, kFrameHeaderBytes>;

// Returns the kChunk frame for `bytes` bytes of `message` that begin at `offset`. `packed_bytes` is
// the size of their packed form, which must be shorter, or zero if they follow unchanged.
TransportFrame ChunkFrame(std::uint64_t message, std::size_t offset, std::size_t bytes,
                          std::size_t packed_bytes = 0);
inline std::uint64_t PackedBytesOf(const TransportFrame& chunk) { return chunk.tag.operation; }

FrameHeader EncodeTransportFrame(const TransportFrame& frame);
// Checks everything that does not depend on earlier frames. Errors are those of InvalidFrame.
Result<TransportFrame> DecodeTransportFrame(std::span<const std::byte, kFrameHeaderBytes> header);

// Returns a kPeerFailed error that gives `fault` and the fields of the frame.
Status InvalidFrame(const TransportFrame& frame, const char* fault);

}  // namespace hora
