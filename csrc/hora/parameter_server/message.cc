#include "hora/parameter_server/message.h"

#include <cstring>
#include <type_traits>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"

namespace hora {
namespace {

template <class Field>
concept ScalarField = std::is_arithmetic_v<Field> || std::is_enum_v<Field>;

// Appends fields to `bytes`. A list or a text starts with its number of elements in 32 bits.
class FieldWriter {
 public:
  void operator()(const auto&... fields) {
    static_assert(((sizeof(fields) % 4 == 0) && ...), "floats must stay aligned");
    (Put(fields), ...);
  }

  std::vector<std::byte> bytes;

 private:
  void Put(const ScalarField auto& field) { Append(std::as_bytes(std::span(&field, 1))); }
  void Put(const auto& list) {
    Put(static_cast<std::uint32_t>(list.size()));
    Append(std::as_bytes(std::span(list)));
  }
  void Append(std::span<const std::byte> more) {
    bytes.insert(bytes.end(), more.begin(), more.end());
  }
};

// Reads fields from untrusted input. The caller must check the range of an enumeration. A view
// points into the input, which must be aligned for the view's elements.
class FieldReader {
 public:
  explicit FieldReader(std::span<const std::byte> bytes) : rest_(bytes) {}

  void operator()(auto&... fields) { (Take(fields), ...); }
  bool is_complete() const { return ok_ && rest_.empty(); }

 private:
  void Take(ScalarField auto& field) { Copy(TakeBytes(sizeof(field)), &field); }
  template <class List>
  requires requires { typename List::value_type; }
  void Take(List& list) {
    using Element = List::value_type;
    std::uint32_t count = 0;
    Take(count);
    const std::span<const std::byte> bytes = TakeBytes(count * sizeof(Element));
    if constexpr (std::is_trivially_copyable_v<List>) {  // a view
      list = {reinterpret_cast<const Element*>(bytes.data()), bytes.size() / sizeof(Element)};
    } else {
      list.resize(bytes.size() / sizeof(Element));
      Copy(bytes, list.data());
    }
  }
  std::span<const std::byte> TakeBytes(std::size_t count) {
    ok_ = ok_ && count <= rest_.size();
    const std::span<const std::byte> taken = rest_.first(ok_ ? count : 0);
    rest_ = rest_.subspan(taken.size());
    return taken;
  }
  static void Copy(std::span<const std::byte> from, void* to) {
    if (!from.empty()) std::memcpy(to, from.data(), from.size());
  }

  std::span<const std::byte> rest_;
  bool ok_ = true;
};

template <std::size_t... kinds>
bool Read(FieldReader& reader, std::uint32_t kind, ServerMessage& message,
          std::index_sequence<kinds...> /*all*/) {
  const auto read = [&](auto& body) {
    body.ForEachField(body, reader);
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
  std::visit([&](const auto& body) { body.ForEachField(body, writer); }, message);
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
