#include "hora/membership/store/message.h"

#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/store/store_generated.h"
#include "hora/net/socket/io.h"
#include "hora/wire/limits.h"

namespace hora {
namespace {

namespace schema = membership::store;
using flatbuffers::FlatBufferBuilder;

constexpr std::size_t kInitialBytes = 1024;
constexpr std::int32_t kMaxStoreRanks = static_cast<std::int32_t>(kMaxSetWords * 64);

// Visitor that serializes the body of a message.
struct BodyWriter {
  FlatBufferBuilder& to;
  using Written = std::pair<schema::Body, flatbuffers::Offset<void>>;

  Written operator()(const RendezvousRequest& from) const {
    const auto payload = to.CreateString(from.payload);
    return {schema::Body::RendezvousRequest,
            schema::CreateRendezvousRequest(to, from.rank, from.size, from.client, from.timeout_ms,
                                            payload)
                .Union()};
  }
  Written operator()(const SetRequest& from) const {
    const auto key = to.CreateString(from.key);
    const auto value = to.CreateString(from.value);
    return {schema::Body::SetRequest, schema::CreateSetRequest(to, key, value).Union()};
  }
  Written operator()(const GetRequest& from) const {
    const auto key = to.CreateString(from.key);
    return {schema::Body::GetRequest, schema::CreateGetRequest(to, key, from.timeout_ms).Union()};
  }
  Written operator()(const RendezvousReply& from) const {
    std::vector<flatbuffers::Offset<flatbuffers::String>> payloads;
    payloads.reserve(from.payloads.size());
    for (const std::string& payload : from.payloads) {
      // EncodeStoreMessage rejects the message anyway; stop before the builder overflows.
      if (to.GetSize() > kMaxStoreReplyBytes) break;
      payloads.push_back(to.CreateString(payload));
    }
    const auto all = to.CreateVector(payloads);
    return {schema::Body::RendezvousReply,
            schema::CreateRendezvousReply(to, from.generation, all).Union()};
  }
  Written operator()(const SetReply&) const {
    return {schema::Body::SetReply, schema::CreateSetReply(to).Union()};
  }
  Written operator()(const GetReply& from) const {
    const auto value = to.CreateString(from.value);
    return {schema::Body::GetReply, schema::CreateGetReply(to, value).Union()};
  }
  Written operator()(const ErrorReply& from) const {
    const std::string_view text =
        std::string_view(from.status.message()).substr(0, kMaxMessageBytes);
    const auto message = to.CreateString(text.data(), text.size());
    return {schema::Body::ErrorReply,
            schema::CreateErrorReply(to, static_cast<std::uint8_t>(from.status.code()), message,
                                     static_cast<std::uint8_t>(from.status.reason()))
                .Union()};
  }
};

// Copies verified tables and checks what the verifier cannot. Strings may share bytes, so a small
// frame could expand into a huge message; a budget equal to the frame size prevents that.
class Reader {
 public:
  explicit Reader(std::size_t frame_bytes) : budget_(frame_bytes) {}

  const Status& status() const { return status_; }

  StoreMessage Read(const schema::RendezvousRequest& from) {
    if (from.size() < 1 || from.size() > kMaxStoreRanks)
      Fail("size", fmt::format("is {}", from.size()));
    if (from.rank() < 0 || from.rank() >= kMaxStoreRanks) {
      Fail("rank", fmt::format("is {}", from.rank()));
    }
    return RendezvousRequest{from.rank(), from.size(), from.client(), from.timeout_ms(),
                             Text(*from.payload())};
  }
  StoreMessage Read(const schema::SetRequest& from) {
    return SetRequest{Text(*from.key()), Text(*from.value())};
  }
  StoreMessage Read(const schema::GetRequest& from) {
    return GetRequest{Text(*from.key()), from.timeout_ms()};
  }
  StoreMessage Read(const schema::RendezvousReply& from) {
    RendezvousReply to{.generation = from.generation(), .payloads = {}};
    to.payloads.reserve(from.payloads()->size());
    for (const flatbuffers::String* payload : *from.payloads()) {
      if (!status_.ok()) break;
      to.payloads.push_back(Text(*payload));
    }
    return to;
  }
  StoreMessage Read(const schema::GetReply& from) { return GetReply{Text(*from.value())}; }
  StoreMessage Read(const schema::ErrorReply& from) {
    if (!IsErrorCode(from.code())) {
      Fail("code", fmt::format("is {}", from.code()));
      return ErrorReply{};
    }
    if (!IsErrorReason(from.reason())) {
      Fail("reason", fmt::format("is {}", from.reason()));
      return ErrorReply{};
    }
    return ErrorReply{Status(static_cast<StatusCode>(from.code()), Text(*from.message()),
                             static_cast<ErrorReason>(from.reason()))};
  }

 private:
  std::string Text(const flatbuffers::String& from) {
    if (from.size() > budget_) {
      Fail("text", "shares its bytes with others");
      return {};
    }
    budget_ -= from.size();
    return from.str();
  }

  void Fail(std::string_view field, std::string_view fault) {
    if (!status_.ok()) return;
    status_ = Error(StatusCode::kInternal, "malformed store message: {} {}", field, fault);
  }

  std::size_t budget_;
  Status status_;
};

Result<StoreMessage> ReadBody(Reader& reader, const schema::Message& message) {
  using schema::Body;
  switch (message.body_type()) {
    case Body::RendezvousRequest:
      return reader.Read(*message.body_as_RendezvousRequest());
    case Body::SetRequest:
      return reader.Read(*message.body_as_SetRequest());
    case Body::GetRequest:
      return reader.Read(*message.body_as_GetRequest());
    case Body::RendezvousReply:
      return reader.Read(*message.body_as_RendezvousReply());
    case Body::SetReply:
      return StoreMessage(SetReply{});
    case Body::GetReply:
      return reader.Read(*message.body_as_GetReply());
    case Body::ErrorReply:
      return reader.Read(*message.body_as_ErrorReply());
    case Body::NONE:
      break;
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

Status EncodeStoreMessage(const StoreMessage& message, std::vector<std::byte>& frame) {
  FlatBufferBuilder builder(kInitialBytes);
  const auto [type, body] = std::visit(BodyWriter{builder}, message);
  schema::FinishMessageBuffer(builder, schema::CreateMessage(builder, type, body));
  if (builder.GetSize() > SizeLimit(message)) {
    return Error(StatusCode::kResource, "a store message of {} bytes exceeds the limit of {}",
                 builder.GetSize(), SizeLimit(message));
  }
  const auto* bytes = reinterpret_cast<const std::byte*>(builder.GetBufferPointer());
  frame.assign(bytes, bytes + builder.GetSize());
  return Status::Ok();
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
  Reader reader(frame.size());
  Result<StoreMessage> message = ReadBody(reader, *schema::GetMessage(bytes));
  if (!reader.status().ok()) return Fail(reader.status());
  return message;
}

Result<Frame> MakeStoreFrame(const StoreMessage& message) {
  std::vector<std::byte> frame;
  if (Status status = EncodeStoreMessage(message, frame); !status.ok()) return Fail(status);
  frame.insert(frame.begin(), kFrameLengthBytes, std::byte{});
  return MakeFrame(std::move(frame));
}

Result<std::optional<StoreMessage>> StoreStream::Receive() {
  const Result<std::optional<std::span<const std::byte>>> frame = FrameStream::Receive();
  if (!frame) return Fail(frame.error());
  if (!frame->has_value()) return std::nullopt;
  Result<StoreMessage> message = DecodeStoreMessage(**frame);
  if (!message) return Fail(WithPeerName(peer_name(), message.error()));
  return std::optional<StoreMessage>(std::move(*message));
}

}  // namespace hora
