#include "hora/parameter_server/message.h"

#include <cstring>
#include <type_traits>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"

namespace hora {
namespace {

// Every field starts at a multiple of 4 bytes, so that floats can be read in place.
class Writer {
 public:
  explicit Writer(std::uint32_t kind) : bytes_(kFrameLengthBytes) { Put(kind); }

  void operator()(const auto&... fields) { (Put(fields), ...); }
  Frame Take() { return MakeFrame(std::move(bytes_)); }

 private:
  template <class Field>
  void Put(const Field& field) {
    if constexpr (std::is_arithmetic_v<Field> || std::is_enum_v<Field>) {
      static_assert(sizeof(field) % 4 == 0);
      PutBytes(std::as_bytes(std::span(&field, 1)));
    } else {
      Put(static_cast<std::uint32_t>(field.size()));
      PutBytes(std::as_bytes(std::span(field)));
    }
  }
  void PutBytes(std::span<const std::byte> bytes) {
    bytes_.insert(bytes_.end(), bytes.begin(), bytes.end());
  }

  std::vector<std::byte> bytes_;
};

class Reader {
 public:
  explicit Reader(std::span<const std::byte> rest) : rest_(rest) {}

  void operator()(auto&... fields) { (Take(fields), ...); }
  bool is_complete() const { return in_bounds_ && rest_.empty(); }

  template <class Field>
  void Take(Field& field) {
    const std::span<const std::byte> bytes = TakeBytes(sizeof(field));
    if (!bytes.empty()) std::memcpy(&field, bytes.data(), sizeof(field));
  }

 private:
  void Take(std::span<const float>& list) {
    const std::span<const std::byte> bytes = TakeList(sizeof(float));
    list = {reinterpret_cast<const float*>(bytes.data()), bytes.size() / sizeof(float)};
  }
  void Take(std::string_view& text) {
    const std::span<const std::byte> bytes = TakeList(1);
    text = {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
  }
  void Take(std::vector<std::uint64_t>& list) {
    const std::span<const std::byte> bytes = TakeList(sizeof(std::uint64_t));
    list.resize(bytes.size() / sizeof(std::uint64_t));
    if (!bytes.empty()) std::memcpy(list.data(), bytes.data(), bytes.size());
  }
  std::span<const std::byte> TakeList(std::size_t element_bytes) {
    std::uint32_t count = 0;
    Take(count);
    return TakeBytes(count * element_bytes);
  }
  std::span<const std::byte> TakeBytes(std::size_t count) {
    in_bounds_ = in_bounds_ && count <= rest_.size();
    if (!in_bounds_) return {};
    const std::span<const std::byte> taken = rest_.first(count);
    rest_ = rest_.subspan(count);
    return taken;
  }

  std::span<const std::byte> rest_;
  bool in_bounds_ = true;
};

template <std::size_t... kinds>
bool Read(Reader& reader, std::uint32_t kind, ServerMessage& message,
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
  Writer writer(static_cast<std::uint32_t>(message.index()));
  std::visit(
      [&](const auto& body) { std::remove_cvref_t<decltype(body)>::ForEachField(body, writer); },
      message);
  return writer.Take();
}

Result<ServerMessage> DecodeServerMessage(std::span<const std::byte> frame) {
  Check(reinterpret_cast<std::uintptr_t>(frame.data()) % alignof(float) == 0,
        "the frame must be aligned for floats");
  Reader reader(frame);
  std::uint32_t kind = 0;
  reader.Take(kind);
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
