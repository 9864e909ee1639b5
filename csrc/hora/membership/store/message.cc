#include "hora/membership/store/message.h"

#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/store/store_generated.h"
#include "hora/wire/limits.h"

namespace hora {
namespace {

namespace schema = membership::store;
using flatbuffers::FlatBufferBuilder;

constexpr std::int32_t kMaxStoreRanks = static_cast<std::int32_t>(kMaxSetWords * 64);

// Each function serializes the body of one type of message.

auto WriteBody(FlatBufferBuilder& to, const RendezvousRequest& from) {
  return schema::CreateRendezvousRequest(to, from.rank, from.size, from.client, from.timeout_ms,
                                         to.CreateString(from.payload), from.send_limit);
}

auto WriteBody(FlatBufferBuilder& to, const SetRequest& from) {
  const auto key = to.CreateString(from.key);
  return schema::CreateSetRequest(to, key, to.CreateString(from.value));
}

auto WriteBody(FlatBufferBuilder& to, const GetRequest& from) {
  return schema::CreateGetRequest(to, to.CreateString(from.key), from.timeout_ms);
}

auto WriteBody(FlatBufferBuilder& to, const RendezvousReply& from) {
  std::vector<flatbuffers::Offset<flatbuffers::String>> payloads;
  payloads.reserve(from.payloads.size());
  for (const std::string& payload : from.payloads) {
    // EncodeStoreMessage rejects the message anyway; stop before the builder overflows.
    if (to.GetSize() > kMaxStoreReplyBytes) break;
    payloads.push_back(to.CreateString(payload));
  }
  const auto payload_list = to.CreateVector(payloads);
  flatbuffers::Offset<flatbuffers::Vector<std::uint32_t>> counts;
  if (!from.counts.empty()) counts = to.CreateVector(from.counts);
  return schema::CreateRendezvousReply(to, from.generation, payload_list, counts,
                                       from.relay_fan_out);
}

auto WriteBody(FlatBufferBuilder& to, const SetReply&) { return schema::CreateSetReply(to); }

auto WriteBody(FlatBufferBuilder& to, const GetReply& from) {
  return schema::CreateGetReply(to, to.CreateString(from.value));
}

auto WriteBody(FlatBufferBuilder& to, const ErrorReply& from) {
  const auto message = to.CreateString(from.status.message().substr(0, kMaxMessageBytes));
  return schema::CreateErrorReply(to, static_cast<std::uint8_t>(from.status.code()), message,
                                  static_cast<std::uint8_t>(from.status.reason()));
}

template <class Body>
void FinishMessage(FlatBufferBuilder& to, flatbuffers::Offset<Body> body) {
  const schema::Body type = schema::BodyTraits<Body>::enum_value;
  schema::FinishMessageBuffer(to, schema::CreateMessage(to, type, body.Union()));
}

Result<StoreMessage> FieldError(std::string_view field, int value) {
  return Fail(Error(StatusCode::kInternal, "malformed store message: {} is {}", field, value));
}

// Copies a verified message, and checks what the verifier cannot.
Result<StoreMessage> ReadBody(const schema::Message& message, std::size_t frame_bytes) {
  if (const auto* from = message.body_as_RendezvousRequest()) {
    if (from->size() < 1 || from->size() > kMaxStoreRanks) return FieldError("size", from->size());
    if (from->rank() < 0 || from->rank() >= kMaxStoreRanks) return FieldError("rank", from->rank());
    return RendezvousRequest{from->rank(),       from->size(),           from->client(),
                             from->timeout_ms(), from->payload()->str(), from->send_limit()};
  }
  if (const auto* from = message.body_as_SetRequest()) {
    return SetRequest{from->key()->str(), from->value()->str()};
  }
  if (const auto* from = message.body_as_GetRequest()) {
    return GetRequest{from->key()->str(), from->timeout_ms()};
  }
  if (const auto* from = message.body_as_RendezvousReply()) {
    RendezvousReply to{
        .generation = from->generation(), .payloads = {}, .relay_fan_out = from->relay_fan_out()};
    if (to.relay_fan_out < 0) return FieldError("relay_fan_out", to.relay_fan_out);
    if (const auto* counts = from->counts()) to.counts.assign(counts->begin(), counts->end());
    // The strings of a list may share bytes, so a small frame could expand into a huge message.
    std::size_t bytes = 0;
    for (const flatbuffers::String* payload : *from->payloads()) {
      bytes += payload->size();
      if (bytes > frame_bytes) {
        return Fail(Status(StatusCode::kInternal,
                           "malformed store message: text shares its bytes with others"));
      }
      to.payloads.push_back(payload->str());
    }
    return to;
  }
  if (message.body_as_SetReply() != nullptr) return SetReply{};
  if (const auto* from = message.body_as_GetReply()) return GetReply{from->value()->str()};
  if (const auto* from = message.body_as_ErrorReply()) {
    if (!IsErrorCode(from->code())) return FieldError("code", from->code());
    if (!IsErrorReason(from->reason())) return FieldError("reason", from->reason());
    return ErrorReply{Status(static_cast<StatusCode>(from->code()), from->message()->str(),
                             static_cast<ErrorReason>(from->reason()))};
  }
  return Fail(Error(StatusCode::kInternal, "malformed store message: unknown type {}",
                    static_cast<int>(message.body_type())));
}

std::size_t SizeLimit(const StoreMessage& message) {
  const bool is_request = std::holds_alternative<RendezvousRequest>(message) ||
                          std::holds_alternative<SetRequest>(message) ||
                          std::holds_alternative<GetRequest>(message);
  return is_request ? kMaxStoreRequestBytes : kMaxStoreReplyBytes;
}

}  // namespace

Status CheckEntrySize(std::string_view key, std::string_view value) {
  if (key.size() <= kMaxStoreKeyBytes && value.size() <= kMaxStoreValueBytes) return Status::Ok();
  return Error(
      StatusCode::kInvalidArgument,
      "store entry too large: the key has {} bytes (at most {}), the value {} bytes (at most {})",
      key.size(), kMaxStoreKeyBytes, value.size(), kMaxStoreValueBytes);
}

Result<Frame> EncodeStoreMessage(const StoreMessage& message) {
  FlatBufferBuilder builder;
  std::visit([&](const auto& body) { FinishMessage(builder, WriteBody(builder, body)); }, message);
  if (builder.GetSize() > SizeLimit(message)) {
    return Fail(Error(StatusCode::kResource, "a store message of {} bytes exceeds the limit of {}",
                      builder.GetSize(), SizeLimit(message)));
  }
  const auto* bytes = reinterpret_cast<const std::byte*>(builder.GetBufferPointer());
  std::vector<std::byte> frame(kFrameLengthBytes);
  frame.insert(frame.end(), bytes, bytes + builder.GetSize());
  return MakeFrame(std::move(frame));
}

Result<StoreMessage> DecodeStoreMessage(std::span<const std::byte> frame) {
  if (frame.size() > kMaxStoreReplyBytes) {
    return Fail(Error(StatusCode::kInternal,
                      "malformed store message: {} bytes exceed the limit of {}", frame.size(),
                      kMaxStoreReplyBytes));
  }
  // FlatBuffers reads in place and requires aligned data.
  if (reinterpret_cast<std::uintptr_t>(frame.data()) % alignof(std::uint64_t) != 0) {
    const std::vector<std::byte> aligned(frame.begin(), frame.end());
    return DecodeStoreMessage(aligned);
  }
  const auto* bytes = reinterpret_cast<const std::uint8_t*>(frame.data());
  flatbuffers::Verifier::Options options;
  options.max_depth = 4;
  options.max_tables = 4;
  flatbuffers::Verifier verifier(bytes, frame.size(), options);
  if (!schema::VerifyMessageBuffer(verifier)) {
    return Fail(Error(StatusCode::kInternal,
                      "malformed store message: {} bytes are not a valid HST1 buffer",
                      frame.size()));
  }
  return ReadBody(*schema::GetMessage(bytes), frame.size());
}

}  // namespace hora
