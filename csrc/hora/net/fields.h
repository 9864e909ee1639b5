// Serializes a message as its little-endian fields, without padding. A list or a text starts with
// its number of elements in 32 bits. A time is a number of milliseconds in 32 bits.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <type_traits>
#include <vector>

namespace hora {

template <class Field>
concept ScalarField = std::is_arithmetic_v<Field> || std::is_enum_v<Field>;

// Appends fields to `bytes`.
class FieldWriter {
 public:
  void operator()(const auto&... fields) { (Put(fields), ...); }

  std::vector<std::byte> bytes;

 private:
  void Put(const ScalarField auto& field) { Append(std::as_bytes(std::span(&field, 1))); }
  void Put(const std::chrono::milliseconds& time) {
    Put(static_cast<std::uint32_t>(std::clamp<std::int64_t>(time.count(), 0, UINT32_MAX)));
  }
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
  bool ok() const { return ok_; }  // all fields so far were present and valid
  bool is_complete() const { return ok_ && rest_.empty(); }

 private:
  void Take(ScalarField auto& field) { Copy(TakeBytes(sizeof(field)), &field); }
  void Take(bool& flag) {
    const auto value = Next<std::uint8_t>();
    ok_ = ok_ && value <= 1;
    flag = value == 1;
  }
  void Take(std::chrono::milliseconds& time) {
    time = std::chrono::milliseconds(Next<std::uint32_t>());
  }
  template <class List>
  requires requires { typename List::value_type; }
  void Take(List& list) {
    using Element = List::value_type;
    const std::span<const std::byte> bytes = TakeBytes(Next<std::uint32_t>() * sizeof(Element));
    if constexpr (std::is_trivially_copyable_v<List>) {  // a view
      list = {reinterpret_cast<const Element*>(bytes.data()), bytes.size() / sizeof(Element)};
    } else {
      list.resize(bytes.size() / sizeof(Element));
      Copy(bytes, list.data());
    }
  }
  template <class Number>
  Number Next() {
    Number number = 0;
    Take(number);
    return number;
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

}  // namespace hora
