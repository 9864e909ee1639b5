// Packs and unpacks one block of the format in packing.h, with the primitives of one CPU level.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hora::packing {

static_assert(std::endian::native == std::endian::little, "masks are stored as they are in memory");

inline constexpr std::size_t kPlanes = 4;
inline constexpr std::size_t kGroups = 8;       // of a block
inline constexpr std::size_t kGroupWords = 32;  // a group adds this many bytes to each plane
inline constexpr std::size_t kGroupBytes = kPlanes * kGroupWords;
inline constexpr std::size_t kPlaneBytes = kGroups * kGroupWords;
inline constexpr std::size_t kBlockBytes = kGroups * kGroupBytes;
// The kernels access at most this many packed bytes for a block, whether or not those are valid.
inline constexpr std::size_t kMaxPackedBlockBytes =
    2 + kPlanes * (1 + kPlaneBytes / 2 + kPlaneBytes) + 8;

enum PlaneMode : std::uint8_t { kZeroPlane, kSparsePlane, kRawPlane, kNibblePlane };
inline constexpr std::uint8_t kAllPlanesRaw = 0b10'10'10'10;
inline constexpr std::uint8_t kEscapeCode = 1;
inline constexpr std::uint8_t kMaxCode = 15;

struct BlockKernelTable {
  // Returns the packed size, or zero for a block of zeros. `modes` has those of the previous block,
  // and receives those of this one. With `splits` false, all planes are raw.
  std::size_t (*pack)(const std::uint8_t* block, bool splits, std::uint8_t& modes,
                      std::uint8_t* packed);
  // Returns the number of packed bytes that it has used, or zero if they are invalid.
  std::size_t (*unpack)(const std::uint8_t* packed, std::uint8_t* block);
};

const BlockKernelTable& PortableBlockKernels();
const BlockKernelTable& Avx2BlockKernels();  // x86-64 only
const BlockKernelTable& NeonBlockKernels();  // aarch64 only

// For each mask of 8 bits, the indices that move the selected bytes to the front, and back.
struct ShuffleTables {
  static constexpr std::uint8_t kNoByte = 0x80;

  constexpr ShuffleTables() {
    for (unsigned mask = 0; mask < 256; ++mask) {
      std::uint8_t count = 0;
      for (std::uint8_t bit = 0; bit < 8; ++bit) {
        const bool is_set = (mask >> bit & 1) != 0;
        expand[mask][bit] = is_set ? count : kNoByte;
        if (is_set) compress[mask][count++] = bit;
      }
    }
  }

  std::uint8_t compress[256][8]{};
  std::uint8_t expand[256][8]{};
};
inline constexpr ShuffleTables kShuffleTables;

// `Isa` has the primitives that portable.cc documents. It must have internal linkage, so that the
// linker cannot merge the code of different instruction sets.
template <class Isa>
class BlockKernels {
 public:
  static constexpr BlockKernelTable Table() { return {&PackBlock, &UnpackBlock}; }

 private:
  // Of the 16 pairs of CountSimilar, exponents have about 14, and random bytes fewer than one.
  static constexpr int kMinSimilarPairs = 5;

  static std::size_t PackBlock(const std::uint8_t* block, bool splits, std::uint8_t& modes,
                               std::uint8_t* packed) {
    unsigned groups = 0;
    for (std::size_t group = 0; group < kGroups; ++group) {
      if (!IsZeroGroup(block + group * kGroupBytes)) groups |= 1u << group;
    }
    if (groups == 0) return 0;
    std::uint8_t* end = packed + 2;
    if (!splits) {
      modes = kAllPlanesRaw;
    } else if (groups == 0xff) {  // the constant unrolls the loops of the common case
      modes = PackPlanes(block, 0xff, modes, end);
    } else {
      modes = PackPlanes(block, groups, modes, end);
    }
    packed[0] = static_cast<std::uint8_t>(groups);
    packed[1] = modes;
    if (modes == kAllPlanesRaw) {
      end = packed + 2;
      for (; groups != 0; groups &= groups - 1, end += kGroupBytes) {
        std::memcpy(end, block + __builtin_ctz(groups) * kGroupBytes, kGroupBytes);
      }
    }
    return static_cast<std::size_t>(end - packed);
  }

  [[gnu::always_inline]] static bool IsZeroGroup(const std::uint8_t* group) {
    std::uint64_t first;
    std::memcpy(&first, group, sizeof(first));
    return first == 0 && Isa::IsZero(group);
  }

  // Reads each byte of the block once, so that the planes agree with their counts.
  [[gnu::always_inline]] static std::uint8_t PackPlanes(const std::uint8_t* block, unsigned groups,
                                                        unsigned previous_modes,
                                                        std::uint8_t*& out) {
    alignas(32) std::uint8_t planes[kPlanes * kPlaneBytes];
    std::size_t size = 0;
    for (std::size_t group = 0; group < kGroups; ++group) {
      if ((groups >> group & 1) == 0) continue;
      Isa::Split(block + group * kGroupBytes, planes + size);
      size += kGroupWords;
    }
    unsigned modes = 0;
#pragma GCC unroll 4  // each plane then has its own branch history
    for (std::size_t plane = 0; plane < kPlanes; ++plane) {
      const bool had_nibbles = (previous_modes >> 2 * plane & 3) == kNibblePlane;
      modes |= unsigned{PackPlane(planes + plane * kPlaneBytes, size, had_nibbles, out)}
               << 2 * plane;
    }
    return static_cast<std::uint8_t>(modes);
  }

  // A plane stays raw unless another mode saves an eighth, which pays for its decoding.
  [[gnu::always_inline]] static PlaneMode PackPlane(const std::uint8_t* plane, std::size_t size,
                                                    bool had_nibbles, std::uint8_t*& out) {
    const std::size_t nonzero = Isa::CountNonzero(plane, size);
    if (nonzero == 0) return kZeroPlane;
    const bool is_sparse = size / 8 + nonzero <= size - size / 8;
    const std::size_t limit = is_sparse ? size / 8 + nonzero : size - size / 8;
    if (1 + size / 2 < limit && (had_nibbles || Isa::CountSimilar(plane) >= kMinSimilarPairs) &&
        PackNibbles(plane, size, limit, out)) {
      return kNibblePlane;
    }
    if (!is_sparse) {
      for (std::size_t at = 0; at < size; at += kGroupWords) Isa::Copy(plane + at, out + at);
      out += size;
      return kRawPlane;
    }
    for (std::size_t at = 0; at < size; at += kGroupWords) {
      StoreMask(Isa::NonzeroMask(plane + at), out + at / 8);
    }
    out = Compress(plane, size, out, out + size / 8);
    return kSparsePlane;
  }

  // Returns false, and leaves `out` unchanged, unless the result has fewer than `limit` bytes.
  [[gnu::always_inline]] static bool PackNibbles(const std::uint8_t* plane, std::size_t size,
                                                 std::size_t limit, std::uint8_t*& out) {
    const std::uint8_t largest = Isa::MaxRotated(plane, size);
    const auto base = static_cast<std::uint8_t>(largest > kMaxCode ? largest - kMaxCode : 0);
    std::uint8_t masks[kPlaneBytes / 8];
    std::size_t escapes = 0;
    for (std::size_t at = 0; at < size; at += kGroupWords) {
      const std::uint32_t mask = Isa::EncodeNibbles(plane + at, base, out + 1 + at / 2);
      StoreMask(mask, masks + at / 8);
      escapes += static_cast<std::size_t>(__builtin_popcount(mask));
    }
    if (1 + size / 2 + escapes >= limit) return false;
    *out = base;
    out += 1 + size / 2;
    if (escapes > 0) out = Compress(plane, size, masks, out);
    return true;
  }

  static std::size_t UnpackBlock(const std::uint8_t* packed, std::uint8_t* block) {
    const unsigned groups = packed[0], modes = packed[1];
    const std::uint8_t* in = packed + 2;
    if (modes == kAllPlanesRaw) {
      for (std::size_t group = 0; group < kGroups; ++group, block += kGroupBytes) {
        if ((groups >> group & 1) == 0) {
          ClearGroup(block);
        } else {
          std::memcpy(block, in, kGroupBytes);
          in += kGroupBytes;
        }
      }
    } else if (groups == 0xff ? !UnpackPlanes(in, 0xff, modes, block)
                              : !UnpackPlanes(in, groups, modes, block)) {
      return 0;
    }
    return static_cast<std::size_t>(in - packed);
  }

  [[gnu::always_inline]] static bool UnpackPlanes(const std::uint8_t*& in, unsigned groups,
                                                  unsigned modes, std::uint8_t* block) {
    const std::size_t size = static_cast<std::size_t>(__builtin_popcount(groups)) * kGroupWords;
    alignas(32) std::uint8_t buffers[kPlanes][kPlaneBytes];
    const std::uint8_t* planes[kPlanes];
#pragma GCC unroll 4
    for (std::size_t plane = 0; plane < kPlanes; ++plane) {
      planes[plane] = UnpackPlane(in, modes >> 2 * plane & 3, size, buffers[plane]);
      if (planes[plane] == nullptr) return false;
    }
    for (std::size_t group = 0, at = 0; group < kGroups; ++group, block += kGroupBytes) {
      if ((groups >> group & 1) == 0) {
        ClearGroup(block);
      } else {
        Isa::Join(planes, at, block);
        at += kGroupWords;
      }
    }
    return true;
  }

  // Returns the bytes of the plane, which may be in `buffer`, or null if the input is invalid.
  [[gnu::always_inline]] static const std::uint8_t* UnpackPlane(const std::uint8_t*& in,
                                                                unsigned mode, std::size_t size,
                                                                std::uint8_t* buffer) {
    if (mode == kZeroPlane) return kZeros;
    if (mode == kRawPlane) return (in += size) - size;
    if (mode == kSparsePlane) {
      in = Expand(in + size / 8, in, size, buffer);
      return buffer;
    }
    const std::uint8_t base = *in++;
    if (base > 255 - kMaxCode) return nullptr;
    const auto table = Isa::DecodingTable(base);
    std::uint8_t masks[kPlaneBytes / 8];
    std::uint32_t any_escape = 0;
    for (std::size_t at = 0; at < size; at += kGroupWords) {
      const std::uint32_t mask = Isa::DecodeNibbles(in + at / 2, table, buffer + at);
      StoreMask(mask, masks + at / 8);
      any_escape |= mask;
    }
    in += size / 2;
    if (any_escape == 0) return buffer;
    alignas(32) std::uint8_t escapes[kPlaneBytes];
    in = Expand(in, masks, size, escapes);
    for (std::size_t at = 0; at < size; ++at) buffer[at] |= escapes[at];
    return buffer;
  }

  // Writes the bytes of `plane` whose bits are set, and returns their end. Overwrites 8 more bytes.
  static std::uint8_t* Compress(const std::uint8_t* plane, std::size_t size,
                                const std::uint8_t* masks, std::uint8_t* out) {
#pragma GCC unroll 4
    for (std::size_t i = 0; i < size / 8; ++i) {
      const unsigned mask = masks[i];
      Isa::Shuffle(plane + 8 * i, kShuffleTables.compress[mask], out);
      out += __builtin_popcount(mask);
    }
    return out;
  }

  // The inverse of Compress, which sets the other bytes to zero. Reads 8 bytes beyond its result.
  static const std::uint8_t* Expand(const std::uint8_t* in, const std::uint8_t* masks,
                                    std::size_t size, std::uint8_t* plane) {
#pragma GCC unroll 4
    for (std::size_t i = 0; i < size / 8; ++i) {
      const unsigned mask = masks[i];
      Isa::Shuffle(in, kShuffleTables.expand[mask], plane + 8 * i);
      in += __builtin_popcount(mask);
    }
    return in;
  }

  [[gnu::always_inline]] static void StoreMask(std::uint32_t mask, std::uint8_t* to) {
    std::memcpy(to, &mask, sizeof(mask));
  }
  // GCC would compile a memset of this size to `rep stos`, which starts slowly.
  [[gnu::always_inline]] static void ClearGroup(std::uint8_t* group) {
    for (std::size_t at = 0; at < kGroupBytes; at += kGroupWords) Isa::Copy(kZeros, group + at);
  }

  alignas(32) static constexpr std::uint8_t kZeros[kPlaneBytes]{};
};

}  // namespace hora::packing
