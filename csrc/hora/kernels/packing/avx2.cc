// The packing kernels for AVX2. portable.cc documents the primitives.
#include <immintrin.h>

#include "hora/kernels/packing/block_kernels.h"

namespace hora::packing {
namespace {

__m128i Load16(const std::uint8_t* from) {
  return _mm_loadu_si128(reinterpret_cast<const __m128i*>(from));
}
__m256i Load32(const std::uint8_t* from) {
  return _mm256_loadu_si256(reinterpret_cast<const __m256i*>(from));
}
void Store32(__m256i bytes, std::uint8_t* to) {
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(to), bytes);
}
__m256i Broadcast(std::uint8_t byte) { return _mm256_set1_epi8(static_cast<char>(byte)); }
std::uint32_t MaskOfEqual(__m256i bytes, std::uint8_t value) {
  return static_cast<std::uint32_t>(
      _mm256_movemask_epi8(_mm256_cmpeq_epi8(bytes, Broadcast(value))));
}
__m256i RotateLeft(__m256i bytes) {
  return _mm256_sub_epi8(_mm256_add_epi8(bytes, bytes), _mm256_cmpgt_epi8(Broadcast(0), bytes));
}

struct Avx2 {
  static bool IsZero(const std::uint8_t* group) {
    const __m256i any =
        Load32(group) | Load32(group + 32) | Load32(group + 64) | Load32(group + 96);
    return _mm256_testz_si256(any, any) != 0;
  }
  static void Copy(const std::uint8_t* bytes, std::uint8_t* to) { Store32(Load32(bytes), to); }

  // The low lanes take the first half of the group, so that no later step crosses the lanes.
  [[gnu::always_inline]] static void Split(const std::uint8_t* group, std::uint8_t* planes) {
    const __m256i by_plane = _mm256_broadcastsi128_si256(
        _mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15));
    __m256i words[4];
    for (std::size_t i = 0; i < 4; ++i) {
      words[i] = _mm256_shuffle_epi8(
          _mm256_set_m128i(Load16(group + 64 + 16 * i), Load16(group + 16 * i)), by_plane);
    }
    const __m256i first01 = _mm256_unpacklo_epi32(words[0], words[1]);
    const __m256i first23 = _mm256_unpackhi_epi32(words[0], words[1]);
    const __m256i second01 = _mm256_unpacklo_epi32(words[2], words[3]);
    const __m256i second23 = _mm256_unpackhi_epi32(words[2], words[3]);
    Store32(_mm256_unpacklo_epi64(first01, second01), planes);
    Store32(_mm256_unpackhi_epi64(first01, second01), planes + kPlaneBytes);
    Store32(_mm256_unpacklo_epi64(first23, second23), planes + 2 * kPlaneBytes);
    Store32(_mm256_unpackhi_epi64(first23, second23), planes + 3 * kPlaneBytes);
  }

  [[gnu::always_inline]] static void Join(const std::uint8_t* const* planes, std::size_t at,
                                          std::uint8_t* group) {
    const __m256i p0 = Load32(planes[0] + at), p1 = Load32(planes[1] + at);
    const __m256i p2 = Load32(planes[2] + at), p3 = Load32(planes[3] + at);
    const __m256i low[2] = {_mm256_unpacklo_epi8(p0, p1), _mm256_unpackhi_epi8(p0, p1)};
    const __m256i high[2] = {_mm256_unpacklo_epi8(p2, p3), _mm256_unpackhi_epi8(p2, p3)};
    __m256i words[4];
    for (std::size_t i = 0; i < 2; ++i) {
      words[2 * i] = _mm256_unpacklo_epi16(low[i], high[i]);
      words[2 * i + 1] = _mm256_unpackhi_epi16(low[i], high[i]);
    }
    Store32(_mm256_permute2x128_si256(words[0], words[1], 0x20), group);
    Store32(_mm256_permute2x128_si256(words[2], words[3], 0x20), group + 32);
    Store32(_mm256_permute2x128_si256(words[0], words[1], 0x31), group + 64);
    Store32(_mm256_permute2x128_si256(words[2], words[3], 0x31), group + 96);
  }

  [[gnu::always_inline]] static std::size_t CountNonzero(const std::uint8_t* plane,
                                                         std::size_t size) {
    __m256i counts = Broadcast(0);
    for (std::size_t at = 0; at < size; at += kGroupWords) {
      counts = _mm256_add_epi8(counts, _mm256_min_epu8(Load32(plane + at), Broadcast(1)));
    }
    const __m128i sums = _mm_sad_epu8(
        _mm_add_epi8(_mm256_castsi256_si128(counts), _mm256_extracti128_si256(counts, 1)),
        _mm_setzero_si128());
    return static_cast<std::size_t>(sums[0] + sums[1]);
  }
  static std::uint32_t NonzeroMask(const std::uint8_t* bytes) {
    return ~MaskOfEqual(Load32(bytes), 0);
  }
  // Doubling a byte removes its sign.
  [[gnu::always_inline]] static int CountSimilar(const std::uint8_t* bytes) {
    const __m128i first = _mm_add_epi8(Load16(bytes), Load16(bytes));
    const __m128i second = _mm_add_epi8(Load16(bytes + 16), Load16(bytes + 16));
    const __m128i distance = _mm_add_epi8(_mm_sub_epi8(first, second), _mm_set1_epi8(4));
    const __m128i is_near = _mm_cmpeq_epi8(_mm_min_epu8(distance, _mm_set1_epi8(8)), distance);
    const __m128i is_zero = _mm_cmpeq_epi8(first, _mm_setzero_si128());
    return __builtin_popcount(
        static_cast<unsigned>(_mm_movemask_epi8(_mm_andnot_si128(is_zero, is_near))));
  }
  [[gnu::always_inline]] static std::uint8_t MaxRotated(const std::uint8_t* plane,
                                                        std::size_t size) {
    __m256i largest = Broadcast(0);
    for (std::size_t at = 0; at < size; at += kGroupWords) {
      largest = _mm256_max_epu8(largest, RotateLeft(Load32(plane + at)));
    }
    // The only horizontal instruction is a minimum of 16-bit numbers.
    const __m128i inverse =
        ~_mm_max_epu8(_mm256_castsi256_si128(largest), _mm256_extracti128_si256(largest, 1));
    const __m128i least = _mm_minpos_epu16(_mm_min_epu8(inverse, _mm_srli_epi16(inverse, 8)));
    return static_cast<std::uint8_t>(~_mm_cvtsi128_si32(least));
  }

  [[gnu::always_inline]] static std::uint32_t EncodeNibbles(const std::uint8_t* bytes,
                                                            std::uint8_t base,
                                                            std::uint8_t* nibbles) {
    const __m256i values = Load32(bytes);
    const __m256i codes = _mm256_max_epu8(_mm256_subs_epu8(RotateLeft(values), Broadcast(base)),
                                          _mm256_min_epu8(values, Broadcast(kEscapeCode)));
    const __m128i high = _mm_slli_epi16(_mm256_extracti128_si256(codes, 1), 4);
    _mm_storeu_si128(reinterpret_cast<__m128i*>(nibbles), _mm256_castsi256_si128(codes) | high);
    return MaskOfEqual(codes, kEscapeCode);
  }
  [[gnu::always_inline]] static __m256i DecodingTable(std::uint8_t base) {
    const __m256i codes = _mm256_broadcastsi128_si256(
        _mm_setr_epi8(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15));
    const __m256i rotated = _mm256_add_epi8(codes, Broadcast(base));
    const __m256i bytes = (_mm256_srli_epi16(rotated, 1) & Broadcast(0x7f)) |
                          (_mm256_slli_epi16(rotated, 7) & Broadcast(0x80));
    return bytes & _mm256_cmpgt_epi8(codes, Broadcast(kEscapeCode));
  }
  [[gnu::always_inline]] static std::uint32_t DecodeNibbles(const std::uint8_t* nibbles,
                                                            __m256i table, std::uint8_t* bytes) {
    const __m256i codes = _mm256_srlv_epi32(_mm256_broadcastsi128_si256(Load16(nibbles)),
                                            _mm256_setr_epi32(0, 0, 0, 0, 4, 4, 4, 4)) &
                          Broadcast(kMaxCode);
    Store32(_mm256_shuffle_epi8(table, codes), bytes);
    return MaskOfEqual(codes, kEscapeCode);
  }

  static void Shuffle(const std::uint8_t* from, const std::uint8_t* indices, std::uint8_t* to) {
    _mm_storeu_si64(to, _mm_shuffle_epi8(_mm_loadu_si64(from), _mm_loadu_si64(indices)));
  }
};

constexpr BlockKernelTable kKernels = BlockKernels<Avx2>::Table();

}  // namespace

const BlockKernelTable& Avx2BlockKernels() { return kKernels; }

}  // namespace hora::packing
