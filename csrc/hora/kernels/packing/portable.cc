// The packing kernels in plain C++. They define the results of the primitives on all CPU levels.
#include <algorithm>
#include <array>
#include <bit>

#include "hora/kernels/packing/block_kernels.h"

namespace hora::packing {
namespace {

// `group` points to kGroupBytes bytes of a block, and `bytes` to kGroupWords bytes of a plane. The
// `size` of a plane is a positive multiple of kGroupWords. Bit i of a mask belongs to byte i.
struct Portable {
  static bool IsZero(const std::uint8_t* group) {
    std::uint8_t any = 0;
    for (std::size_t i = 0; i < kGroupBytes; ++i) any |= group[i];
    return any == 0;
  }
  static void Copy(const std::uint8_t* bytes, std::uint8_t* to) {
    std::memcpy(to, bytes, kGroupWords);
  }

  // Writes the group's bytes of plane p to planes + p * kPlaneBytes.
  static void Split(const std::uint8_t* group, std::uint8_t* planes) {
    for (std::size_t i = 0; i < kGroupWords; ++i) {
      for (std::size_t p = 0; p < kPlanes; ++p)
        planes[p * kPlaneBytes + i] = group[kPlanes * i + p];
    }
  }
  // Restores a group from the bytes that begin at planes[p] + at.
  static void Join(const std::uint8_t* const* planes, std::size_t at,
                   std::uint8_t* __restrict group) {
    for (std::size_t i = 0; i < kGroupWords; ++i) {
      for (std::size_t p = 0; p < kPlanes; ++p) group[kPlanes * i + p] = planes[p][at + i];
    }
  }

  static std::size_t CountNonzero(const std::uint8_t* plane, std::size_t size) {
    return size - static_cast<std::size_t>(std::count(plane, plane + size, 0));
  }
  static std::uint32_t NonzeroMask(const std::uint8_t* bytes) {
    std::uint32_t mask = 0;
    for (std::size_t i = 0; i < kGroupWords; ++i) mask |= std::uint32_t{bytes[i] != 0} << i;
    return mask;
  }
  // Counts the nonzero bytes i < 16 that differ by at most 2 from byte i + 16, without their signs.
  static int CountSimilar(const std::uint8_t* bytes) {
    int count = 0;
    for (std::size_t i = 0; i < 16; ++i) {
      count += (bytes[i] & 127) != 0 && ((bytes[i] - bytes[i + 16] + 2) & 127) <= 4 ? 1 : 0;
    }
    return count;
  }
  // A rotation to the left makes the sign the lowest bit, which orders the bytes by magnitude.
  static std::uint8_t MaxRotated(const std::uint8_t* plane, std::size_t size) {
    std::uint8_t largest = 0;
    for (std::size_t i = 0; i < size; ++i) largest = std::max(largest, std::rotl(plane[i], 1));
    return largest;
  }

  // Writes 16 bytes of codes, and returns the mask of the escapes.
  static std::uint32_t EncodeNibbles(const std::uint8_t* bytes, std::uint8_t base,
                                     std::uint8_t* nibbles) {
    std::uint32_t escapes = 0;
    std::fill_n(nibbles, 16, 0);
    for (std::size_t i = 0; i < kGroupWords; ++i) {
      const int code =
          bytes[i] == 0 ? 0 : std::max<int>(std::rotl(bytes[i], 1) - base, kEscapeCode);
      nibbles[i % 16] |= static_cast<std::uint8_t>(code << i / 16 * 4);
      escapes |= std::uint32_t{code == kEscapeCode} << i;
    }
    return escapes;
  }
  // Returns the byte of each code, and zero for an escape.
  static std::array<std::uint8_t, 16> DecodingTable(std::uint8_t base) {
    std::array<std::uint8_t, 16> table{};
    for (std::size_t code = kEscapeCode + 1; code <= kMaxCode; ++code) {
      table[code] = std::rotr(static_cast<std::uint8_t>(base + code), 1);
    }
    return table;
  }
  // Returns the mask of the escapes.
  static std::uint32_t DecodeNibbles(const std::uint8_t* nibbles,
                                     const std::array<std::uint8_t, 16>& table,
                                     std::uint8_t* bytes) {
    std::uint32_t escapes = 0;
    for (std::size_t i = 0; i < kGroupWords; ++i) {
      const unsigned code = nibbles[i % 16] >> i / 16 * 4 & kMaxCode;
      bytes[i] = table[code];
      escapes |= std::uint32_t{code == kEscapeCode} << i;
    }
    return escapes;
  }

  // Writes 8 bytes that it selects from 8 others.
  static void Shuffle(const std::uint8_t* from, const std::uint8_t* indices, std::uint8_t* to) {
    for (std::size_t i = 0; i < 8; ++i) {
      to[i] = indices[i] == ShuffleTables::kNoByte ? 0 : from[indices[i]];
    }
  }
};

}  // namespace

const BlockKernelTable& PortableBlockKernels() {
  static constexpr BlockKernelTable kKernels = BlockKernels<Portable>::Table();
  return kKernels;
}

}  // namespace hora::packing
