#include "hora/parameter_server/message.h"

#include <type_traits>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/net/fields.h"

namespace hora {
namespace {

template <std::size_t... kinds>
bool Read(FieldReader& reader, std::uint32_t kind, ServerMessage& message,
          std::index_sequence<kinds...> /*all*/) {
  const auto read = [&](auto& body) {
    std::remove_reference_t<decltype(body)>::ForEachField(body, reader);
    return true;
  };
  return ((kind == kinds && read(message.emplace<kinds>())) || ...);
}

bool HasValidFields(const ShardMessage& shard) {
  return shard.moments <= 2 && shard.data.size() % (shard.moments + 1) == 0 &&
         shard.data.size() / (shard.moments + 1) <= kMaxShardElements;
}

bool HasValidFields(const JoinMessage& join) {
  return join.workers <= kMaxWorkers && join.worker < join.workers;
}

bool HasValidFields(const SavedMessage& saved) {
  return HasValidFields(saved.group) && HasValidFields(saved.shard) &&
         saved.clocks.size() == saved.group.workers;
}

bool HasValidFields(const PushMessage& push) {
  const bool is_codec = push.codec < kCodecCount && IsValid(push.compression());
  return push.data.size() <= kMaxShardElements && push.rule.IsKnown() && push.weight >= 0 &&
         push.weight <= 1e30 && is_codec && (push.codec != 0 || push.encoded.empty());
}

bool HasValidFields(const EditMessage& edit) { return edit.before.size() == edit.after.size(); }

bool HasValidFields(const auto&) { return true; }

}  // namespace

Frame EncodeServerMessage(const ServerMessage& message) {
  FieldWriter writer{std::vector<std::byte>(kFrameLengthBytes)};
  writer(static_cast<std::uint32_t>(message.index()));
  const auto write = [&](const auto&... fields) {
    static_assert(((sizeof(fields) % 4 == 0) && ...), "floats must stay aligned");
    writer(fields...);
  };
  std::visit(
      [&](const auto& body) { std::remove_cvref_t<decltype(body)>::ForEachField(body, write); },
      message);
  return MakeFrame(std::move(writer.bytes));
}

Result<ServerMessage> DecodeServerMessage(std::span<const std::byte> frame) {
  Check(reinterpret_cast<std::uintptr_t>(frame.data()) % alignof(float) == 0,
        "the frame must be aligned for floats");
  FieldReader reader(frame);
  std::uint32_t kind = 0;
  reader(kind);
  ServerMessage message;
  const bool is_known =
      Read(reader, kind, message, std::make_index_sequence<std::variant_size_v<ServerMessage>>());
  if (!is_known || !reader.is_complete()) {
    return Fail(Error(StatusCode::kInternal, "malformed message: {} bytes do not match kind {}",
                      frame.size(), kind));
  }
  if (!std::visit([](const auto& body) { return HasValidFields(body); }, message)) {
    return Fail(Error(StatusCode::kInternal,
                      "malformed message: invalid field in a message of kind {}", kind));
  }
  return message;
}

}  // namespace hora
