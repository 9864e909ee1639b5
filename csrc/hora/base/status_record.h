// StatusRecord: an error in a fixed-size struct, for shared memory and fixed-size messages.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "hora/base/status.h"

namespace hora {

// Trivially copyable, without padding. ToStatus() is safe for any bytes.
struct StatusRecord {
  static constexpr std::size_t kMaxTextBytes = 512;
  static constexpr std::size_t kMaxRanks = 64;

  std::uint8_t code = 0;
  std::uint8_t reason = 0;
  std::uint16_t text_bytes = 0;
  std::uint32_t rank_count = 0;
  std::array<std::int32_t, kMaxRanks> ranks{};
  std::array<char, kMaxTextBytes> text{};

  // Keeps the lowest kMaxRanks ranks, and truncates the message at a UTF-8 character boundary.
  static StatusRecord From(const Status& error);

  // True if the record holds an error and every field is in range.
  bool IsValid() const;

  // Never returns OK. An invalid record yields kInternal with the text that the record holds.
  Status ToStatus() const;
};

}  // namespace hora
