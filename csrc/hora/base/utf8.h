// Truncation of UTF-8 text.
#pragma once

#include <string_view>

namespace hora {

// Returns the longest prefix of at most `bytes` bytes that does not end inside a character.
inline std::string_view Utf8Prefix(std::string_view text, std::size_t bytes) {
  if (text.size() <= bytes) return text;
  // A byte of the form 10xxxxxx continues a character.
  while (bytes > 0 && (static_cast<unsigned char>(text[bytes]) & 0xC0) == 0x80) --bytes;
  return text.substr(0, bytes);
}

}  // namespace hora
