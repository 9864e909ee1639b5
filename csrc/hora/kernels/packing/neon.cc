// The packing kernels for NEON. portable.cc documents the primitives.
#include <arm_neon.h>

#include "hora/kernels/packing/block_kernels.h"

namespace hora::packing {
namespace {

// Returns one bit for each byte of two comparison results.
std::uint32_t MaskOf(uint8x16_t low, uint8x16_t high) {
  const uint8x16_t bits = vreinterpretq_u8_u64(vdupq_n_u64(0x8040201008040201));
  uint8x16_t sums = vpaddq_u8(vandq_u8(low, bits), vandq_u8(high, bits));
  sums = vpaddq_u8(sums, sums);
  return vgetq_lane_u32(vreinterpretq_u32_u8(vpaddq_u8(sums, sums)), 0);
}
std::uint32_t MaskOfEscapes(uint8x16_t low, uint8x16_t high) {
  return MaskOf(vceqq_u8(low, vdupq_n_u8(kEscapeCode)), vceqq_u8(high, vdupq_n_u8(kEscapeCode)));
}
uint8x16_t RotateLeft(uint8x16_t bytes) { return vsriq_n_u8(vshlq_n_u8(bytes, 1), bytes, 7); }
uint8x16_t CodesOf(uint8x16_t bytes, std::uint8_t base) {
  return vmaxq_u8(vqsubq_u8(RotateLeft(bytes), vdupq_n_u8(base)),
                  vminq_u8(bytes, vdupq_n_u8(kEscapeCode)));
}

struct Neon {
  static bool IsZero(const std::uint8_t* group) {
    uint8x16_t any = vdupq_n_u8(0);
    for (std::size_t at = 0; at < kGroupBytes; at += 16) any = vorrq_u8(any, vld1q_u8(group + at));
    return vmaxvq_u32(vreinterpretq_u32_u8(any)) == 0;
  }
  static void Copy(const std::uint8_t* bytes, std::uint8_t* to) {
    std::memcpy(to, bytes, kGroupWords);
  }

  [[gnu::always_inline]] static void Split(const std::uint8_t* group, std::uint8_t* planes) {
    for (std::size_t i = 0; i < kGroupWords; i += 16) {
      const uint8x16x4_t bytes = vld4q_u8(group + kPlanes * i);
      for (std::size_t p = 0; p < kPlanes; ++p)
        vst1q_u8(planes + p * kPlaneBytes + i, bytes.val[p]);
    }
  }
  [[gnu::always_inline]] static void Join(const std::uint8_t* const* planes, std::size_t at,
                                          std::uint8_t* group) {
    for (std::size_t i = 0; i < kGroupWords; i += 16) {
      uint8x16x4_t bytes;
      for (std::size_t p = 0; p < kPlanes; ++p) bytes.val[p] = vld1q_u8(planes[p] + at + i);
      vst4q_u8(group + kPlanes * i, bytes);
    }
  }

  [[gnu::always_inline]] static std::size_t CountNonzero(const std::uint8_t* plane,
                                                         std::size_t size) {
    uint8x16_t counts = vdupq_n_u8(0);
    for (std::size_t at = 0; at < size; at += 16) {
      counts = vaddq_u8(counts, vminq_u8(vld1q_u8(plane + at), vdupq_n_u8(1)));
    }
    return vaddlvq_u8(counts);
  }
  static std::uint32_t NonzeroMask(const std::uint8_t* bytes) {
    return ~MaskOf(vceqzq_u8(vld1q_u8(bytes)), vceqzq_u8(vld1q_u8(bytes + 16)));
  }
  // Doubling a byte removes its sign.
  [[gnu::always_inline]] static int CountSimilar(const std::uint8_t* bytes) {
    const uint8x16_t first = vshlq_n_u8(vld1q_u8(bytes), 1);
    const uint8x16_t second = vshlq_n_u8(vld1q_u8(bytes + 16), 1);
    const uint8x16_t distance = vaddq_u8(vsubq_u8(first, second), vdupq_n_u8(4));
    const uint8x16_t is_similar = vbicq_u8(vcleq_u8(distance, vdupq_n_u8(8)), vceqzq_u8(first));
    return vaddvq_u8(vshrq_n_u8(is_similar, 7));
  }
  [[gnu::always_inline]] static std::uint8_t MaxRotated(const std::uint8_t* plane,
                                                        std::size_t size) {
    uint8x16_t largest = vdupq_n_u8(0);
    for (std::size_t at = 0; at < size; at += 16) {
      largest = vmaxq_u8(largest, RotateLeft(vld1q_u8(plane + at)));
    }
    return vmaxvq_u8(largest);
  }

  [[gnu::always_inline]] static std::uint32_t EncodeNibbles(const std::uint8_t* bytes,
                                                            std::uint8_t base,
                                                            std::uint8_t* nibbles) {
    const uint8x16_t low = CodesOf(vld1q_u8(bytes), base);
    const uint8x16_t high = CodesOf(vld1q_u8(bytes + 16), base);
    vst1q_u8(nibbles, vsliq_n_u8(low, high, 4));
    return MaskOfEscapes(low, high);
  }
  [[gnu::always_inline]] static uint8x16_t DecodingTable(std::uint8_t base) {
    const uint8x16_t codes =
        vcombine_u8(vcreate_u8(0x0706050403020100), vcreate_u8(0x0f0e0d0c0b0a0908));
    const uint8x16_t rotated = vaddq_u8(codes, vdupq_n_u8(base));
    return vandq_u8(vsriq_n_u8(vshlq_n_u8(rotated, 7), rotated, 1),
                    vcgtq_u8(codes, vdupq_n_u8(kEscapeCode)));
  }
  [[gnu::always_inline]] static std::uint32_t DecodeNibbles(const std::uint8_t* nibbles,
                                                            uint8x16_t table, std::uint8_t* bytes) {
    const uint8x16_t both = vld1q_u8(nibbles);
    const uint8x16_t low = vandq_u8(both, vdupq_n_u8(kMaxCode)), high = vshrq_n_u8(both, 4);
    vst1q_u8(bytes, vqtbl1q_u8(table, low));
    vst1q_u8(bytes + 16, vqtbl1q_u8(table, high));
    return MaskOfEscapes(low, high);
  }

  static void Shuffle(const std::uint8_t* from, const std::uint8_t* indices, std::uint8_t* to) {
    vst1_u8(to, vtbl1_u8(vld1_u8(from), vld1_u8(indices)));
  }
};

constexpr BlockKernelTable kKernels = BlockKernels<Neon>::Table();

}  // namespace

const BlockKernelTable& NeonBlockKernels() { return kKernels; }

}  // namespace hora::packing
