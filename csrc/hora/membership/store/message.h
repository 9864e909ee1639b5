// The messages between a rank and the store. They are FlatBuffers (see store.fbs) and are verified
// before they are read.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "hora/base/result.h"
#include "hora/base/status.h"
#include "hora/net/frame_stream.h"
#include "hora/net/store.h"

namespace hora {

// A request is small, but a reply may hold the payloads of all ranks of a large job.
inline constexpr std::size_t kMaxStoreRequestBytes = 80u << 10;
inline constexpr std::size_t kMaxStoreReplyBytes = 64u << 20;

// The server answers a GetRequest for this key with the ranks that wait for a reply, as in " 0 2".
inline constexpr std::string_view kWaitingRanksKey = "hora/waiting";

// Requests. A client has at most one outstanding request.
struct RendezvousRequest {
  std::int32_t rank = 0;
  std::int32_t size = 1;
  std::uint64_t client = 0;  // distinguishes a retry from another process that claims the same rank
  std::uint32_t timeout_ms = 0;
  std::string payload;
  std::uint64_t send_limit = 0;  // see Store::Rendezvous

  friend bool operator==(const RendezvousRequest&, const RendezvousRequest&) = default;
};

struct SetRequest {
  std::string key;
  std::string value;

  friend bool operator==(const SetRequest&, const SetRequest&) = default;
};

struct GetRequest {
  std::string key;
  std::uint32_t timeout_ms = 0;

  friend bool operator==(const GetRequest&, const GetRequest&) = default;
};

// Replies. Each request gets the reply of the same name, or an ErrorReply.
struct RendezvousReply {
  std::uint64_t generation = 0;
  std::vector<std::string> payloads;
  // The number of consecutive ranks that have each payload; empty if each has one rank.
  std::vector<std::uint32_t> counts{};
  std::int32_t relay_fan_out = 0;  // see RendezvousResult

  friend bool operator==(const RendezvousReply&, const RendezvousReply&) = default;
};

struct SetReply {
  friend bool operator==(const SetReply&, const SetReply&) = default;
};

struct GetReply {
  std::string value;

  friend bool operator==(const GetReply&, const GetReply&) = default;
};

struct ErrorReply {
  Status status;  // never OK; a long message is truncated

  friend bool operator==(const ErrorReply&, const ErrorReply&) = default;
};

using StoreMessage = std::variant<RendezvousRequest, SetRequest, GetRequest, RendezvousReply,
                                  SetReply, GetReply, ErrorReply>;

// Returns kInvalidArgument if the key or the value is too large for the store.
Status CheckEntrySize(std::string_view key, std::string_view value);

// Returns kResource if the message exceeds its size limit.
Result<Frame> EncodeStoreMessage(const StoreMessage& message);

// Accepts untrusted input and allocates at most a small multiple of frame.size(). Returns
// kInternal, naming the invalid field, if the message is malformed.
Result<StoreMessage> DecodeStoreMessage(std::span<const std::byte> frame);

}  // namespace hora
