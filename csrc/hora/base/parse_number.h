// Parses decimal numbers, independently of the locale.
#pragma once

#include <charconv>
#include <optional>
#include <string_view>

namespace hora {

// Returns nullopt unless the whole of `text` is a number that fits `Number`.
template <class Number>
std::optional<Number> ParseNumber(std::string_view text) {
  Number number{};
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  if (error != std::errc() || end != text.data() + text.size()) return std::nullopt;
  return number;
}

}  // namespace hora
