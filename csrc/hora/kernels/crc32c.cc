#include "hora/kernels/crc32c.h"

#include <array>
#include <bit>
#include <cstring>

#include "hora/kernels/cpu_features.h"

#if defined(__x86_64__)
#include <immintrin.h>
#define HORA_CRC_TARGET __attribute__((target("sse4.2")))
#define HORA_MIXED_TARGET __attribute__((target("avx,pclmul")))
#define HORA_FOLD_TARGET __attribute__((target("avx512f,vpclmulqdq")))
#elif defined(__aarch64__)
#include <arm_acle.h>
#include <sys/auxv.h>
#define HORA_CRC_TARGET __attribute__((target("+crc")))
#endif

namespace hora {
namespace {

// The generator polynomial over GF(2), without its x^32 term. Bit 31 is the coefficient of x^0.
constexpr std::uint32_t kPolynomial = 0x82f63b78;

constexpr std::uint32_t TimesX(std::uint32_t a) {
  return (a & 1) != 0 ? (a >> 1) ^ kPolynomial : a >> 1;
}

constexpr std::uint32_t Times(std::uint32_t a, std::uint32_t b) {
  std::uint32_t product = 0;
  for (std::uint32_t bit = 1u << 31; bit != 0; bit >>= 1, b = TimesX(b)) {
    if ((a & bit) != 0) product ^= b;
  }
  return product;
}

constexpr std::uint32_t PowerOfX(std::size_t exponent) {
  std::uint32_t power = 1u << 31;
  for (std::uint32_t square = 1u << 30; exponent != 0;
       exponent >>= 1, square = Times(square, square)) {
    if ((exponent & 1) != 0) power = Times(power, square);
  }
  return power;
}

// Slicing-by-8: entry [k][b] is the contribution of byte b when k more bytes follow it.
using SliceTable = std::array<std::array<std::uint32_t, 256>, 8>;

constexpr SliceTable MakeSlices() {
  SliceTable table{};
  for (std::uint32_t byte = 0; byte < 256; ++byte) {
    std::uint32_t state = byte;
    for (int k = 0; k < 8; ++k) {
      for (int bit = 0; bit < 8; ++bit) state = TimesX(state);
      table[k][byte] = state;
    }
  }
  return table;
}

constexpr SliceTable kSlices = MakeSlices();

std::uint64_t LoadWord(const std::byte* from) {
  static_assert(std::endian::native == std::endian::little);
  std::uint64_t word = 0;
  std::memcpy(&word, from, sizeof(word));
  return word;
}

// The implementations update the CRC register, which is the bitwise complement of the checksum.
std::uint32_t ByTables(std::uint32_t state, std::span<const std::byte> bytes) {
  for (; bytes.size() >= 8; bytes = bytes.subspan(8)) {
    const std::uint64_t word = LoadWord(bytes.data()) ^ state;
    state = 0;
    for (int i = 0; i < 8; ++i) state ^= kSlices[7 - i][(word >> (8 * i)) & 0xff];
  }
  for (const std::byte byte : bytes) {
    state = (state >> 8) ^ kSlices[0][(state ^ std::to_integer<std::uint32_t>(byte)) & 0xff];
  }
  return state;
}

#if defined(HORA_CRC_TARGET)

// The CRC instruction has a latency of three cycles and a throughput of one per cycle. The thirds
// of a block are therefore processed in parallel, and combined with a shift table for their length.
// Data outside the cache needs thirds of many pages, so that the processor prefetches all three.
constexpr std::size_t kLongThird = 32768;
constexpr std::size_t kMediumThird = 4096;
constexpr std::size_t kShortThird = 256;

using ShiftTable = std::array<std::array<std::uint32_t, 256>, 4>;

constexpr ShiftTable MakeShift(std::size_t bytes) {
  const std::uint32_t power = PowerOfX(8 * bytes);
  ShiftTable table{};
  for (int i = 0; i < 4; ++i) {
    for (std::uint32_t byte = 0; byte < 256; ++byte) table[i][byte] = Times(power, byte << (8 * i));
  }
  return table;
}

template <std::size_t kThird>
constexpr ShiftTable kShift = MakeShift(kThird);

template <std::size_t kThird>
std::uint32_t Shifted(std::uint32_t state) {
  const ShiftTable& table = kShift<kThird>;
  return table[0][state & 0xff] ^ table[1][(state >> 8) & 0xff] ^ table[2][(state >> 16) & 0xff] ^
         table[3][state >> 24];
}

#if defined(__x86_64__)
HORA_CRC_TARGET inline std::uint64_t AddWord(std::uint64_t state, std::uint64_t word) {
  return _mm_crc32_u64(state, word);
}
HORA_CRC_TARGET inline std::uint32_t AddByte(std::uint32_t state, std::byte byte) {
  return _mm_crc32_u8(state, static_cast<unsigned char>(byte));
}
bool HasInstruction() { return __builtin_cpu_supports("sse4.2"); }
#else
HORA_CRC_TARGET inline std::uint64_t AddWord(std::uint64_t state, std::uint64_t word) {
  return __crc32cd(static_cast<std::uint32_t>(state), word);
}
HORA_CRC_TARGET inline std::uint32_t AddByte(std::uint32_t state, std::byte byte) {
  return __crc32cb(state, static_cast<unsigned char>(byte));
}
bool HasInstruction() { return (getauxval(AT_HWCAP) & HWCAP_CRC32) != 0; }
#endif

template <std::size_t kThird>
HORA_CRC_TARGET std::uint32_t ByThirds(std::uint32_t state, std::span<const std::byte>& bytes) {
  for (; bytes.size() >= 3 * kThird; bytes = bytes.subspan(3 * kThird)) {
    const std::byte* const first = bytes.data();
    std::uint64_t a = state;
    std::uint64_t b = 0;
    std::uint64_t c = 0;
    for (std::size_t i = 0; i < kThird; i += 8) {
      a = AddWord(a, LoadWord(first + i));
      b = AddWord(b, LoadWord(first + kThird + i));
      c = AddWord(c, LoadWord(first + 2 * kThird + i));
    }
    const auto ab = Shifted<kThird>(static_cast<std::uint32_t>(a)) ^ static_cast<std::uint32_t>(b);
    state = Shifted<kThird>(ab) ^ static_cast<std::uint32_t>(c);
  }
  return state;
}

HORA_CRC_TARGET std::uint32_t ByInstruction(std::uint32_t state, std::span<const std::byte> bytes) {
  state = ByThirds<kLongThird>(state, bytes);
  state = ByThirds<kMediumThird>(state, bytes);
  state = ByThirds<kShortThird>(state, bytes);
  std::uint64_t wide = state;
  for (; bytes.size() >= 8; bytes = bytes.subspan(8)) wide = AddWord(wide, LoadWord(bytes.data()));
  state = static_cast<std::uint32_t>(wide);
  for (const std::byte byte : bytes) state = AddByte(state, byte);
  return state;
}

bool UseInstruction() {
  static const bool has_instruction = HasInstruction();
  return has_instruction && ActiveCpuLevel() != CpuLevel::kScalar;
}

#endif

#if defined(__x86_64__)

// Folding: carry-less multiplication shifts a block, modulo the generator, onto the next block.
// Returns the factors for the two halves of 16 bytes. Bit 63 of a half is the coefficient of x^0. A
// carry-less product of reflected words is shifted by one bit, which the exponents compensate for.
constexpr std::array<long long, 2> FoldFactors(std::size_t block_bytes) {
  return {static_cast<long long>(std::uint64_t{PowerOfX(8 * block_bytes + 63)} << 32),
          static_cast<long long>(std::uint64_t{PowerOfX(8 * block_bytes - 1)} << 32)};
}

// Folding of 128 bits is as fast as the CRC instruction, and uses another execution port. This
// function therefore folds the first half of a block while it adds the thirds of the second half.
template <std::size_t kThird>
HORA_MIXED_TARGET std::uint32_t ByBothPorts(std::uint32_t state,
                                            std::span<const std::byte>& bytes) {
  constexpr std::size_t kLanes = 6, kStep = sizeof(__m128i) * kLanes / 3;  // bytes of each third
  constexpr std::size_t kPrefetchBytes = 512;
  constexpr auto kFactors = FoldFactors(3 * kStep);
  const __m128i factors = _mm_set_epi64x(kFactors[1], kFactors[0]);
  for (; bytes.size() >= 6 * kThird; bytes = bytes.subspan(6 * kThird)) {
    const auto* next = reinterpret_cast<const __m128i*>(bytes.data());
    const std::byte* const thirds = bytes.data() + 3 * kThird;
    __m128i lanes[kLanes];
    for (__m128i& lane : lanes) lane = _mm_loadu_si128(next++);
    lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi32_si128(static_cast<int>(state)));
    std::uint64_t sums[3] = {};
    for (std::size_t at = 0;;) {
      // The processor does not prefetch across pages by itself.
      const auto* const ahead = reinterpret_cast<const std::byte*>(next) + 3 * kPrefetchBytes;
      __builtin_prefetch(ahead);
      __builtin_prefetch(ahead + 64);
      for (std::size_t k = 0; k < 3; ++k)
        __builtin_prefetch(thirds + k * kThird + at + kPrefetchBytes);
#pragma GCC unroll 12
      for (std::size_t i = 0; i < 3 * kStep / 8; ++i) {
        sums[i % 3] = AddWord(sums[i % 3], LoadWord(thirds + i % 3 * kThird + at + i / 3 * 8));
      }
      if ((at += kStep) == kThird) break;
#pragma GCC unroll 6
      for (__m128i& lane : lanes) {
        const __m128i first = _mm_clmulepi64_si128(lane, factors, 0x00);
        const __m128i second = _mm_clmulepi64_si128(lane, factors, 0x11);
        lane = _mm_xor_si128(_mm_xor_si128(first, _mm_loadu_si128(next++)), second);
      }
    }
    state = 0;
    for (const __m128i lane : lanes) {
      const std::uint64_t low = AddWord(state, static_cast<std::uint64_t>(lane[0]));
      state = static_cast<std::uint32_t>(AddWord(low, static_cast<std::uint64_t>(lane[1])));
    }
    for (const std::uint64_t sum : sums) {
      state = Shifted<kThird>(state) ^ static_cast<std::uint32_t>(sum);
    }
  }
  return state;
}

bool UseBothPorts() {
  static const bool has_clmul = __builtin_cpu_supports("pclmul");
  return has_clmul && ActiveCpuLevel() >= CpuLevel::kAvx2;
}

// With folding of 512 bits, only the last block needs the CRC instruction, which makes this about
// three times as fast as that instruction.
constexpr std::size_t kFoldBytes = 256;
constexpr std::size_t kMinFoldingBytes = 4 * kFoldBytes;

bool UseFolding() {
  static const bool has_clmul = __builtin_cpu_supports("vpclmulqdq");
  return has_clmul && ActiveCpuLevel() == CpuLevel::kAvx512;
}

HORA_FOLD_TARGET inline __m512i LoadBlock(const std::byte* from) {
  return _mm512_loadu_si512(from);
}

HORA_FOLD_TARGET inline __m512i Folded(__m512i block, __m512i factors, __m512i next) {
  const __m512i first = _mm512_clmulepi64_epi128(block, factors, 0x00);
  const __m512i second = _mm512_clmulepi64_epi128(block, factors, 0x11);
  return _mm512_ternarylogic_epi64(first, second, next, 0x96);
}

// Consumes all whole blocks of `bytes`, and folds them and `state` into the equivalent `last`.
HORA_FOLD_TARGET void Fold(std::uint32_t state, std::span<const std::byte>& bytes,
                           std::span<std::byte, kFoldBytes> last) {
  constexpr auto kFactors = FoldFactors(kFoldBytes);
  const __m512i factors = _mm512_set4_epi64(kFactors[1], kFactors[0], kFactors[1], kFactors[0]);
  const std::byte* from = bytes.data();
  __m512i a = _mm512_xor_si512(LoadBlock(from),
                               _mm512_zextsi128_si512(_mm_cvtsi32_si128(static_cast<int>(state))));
  __m512i b = LoadBlock(from + 64);
  __m512i c = LoadBlock(from + 128);
  __m512i d = LoadBlock(from + 192);
  for (bytes = bytes.subspan(kFoldBytes); bytes.size() >= kFoldBytes;
       bytes = bytes.subspan(kFoldBytes)) {
    from = bytes.data();
    a = Folded(a, factors, LoadBlock(from));
    b = Folded(b, factors, LoadBlock(from + 64));
    c = Folded(c, factors, LoadBlock(from + 128));
    d = Folded(d, factors, LoadBlock(from + 192));
  }
  _mm512_storeu_si512(last.data(), a);
  _mm512_storeu_si512(last.data() + 64, b);
  _mm512_storeu_si512(last.data() + 128, c);
  _mm512_storeu_si512(last.data() + 192, d);
}

std::uint32_t ByFolding(std::uint32_t state, std::span<const std::byte> bytes) {
  std::array<std::byte, kFoldBytes> last;
  Fold(state, bytes, last);
  return ByInstruction(ByInstruction(0, last), bytes);
}

#endif

}  // namespace

std::uint32_t Crc32c(std::span<const std::byte> bytes, std::uint32_t previous) {
  std::uint32_t state = ~previous;
#if defined(__x86_64__)
  if (bytes.size() >= kMinFoldingBytes && UseFolding()) return ~ByFolding(state, bytes);
  if (bytes.size() >= 6 * kMediumThird && UseBothPorts()) {
    state = ByBothPorts<kLongThird>(state, bytes);
    state = ByBothPorts<kMediumThird>(state, bytes);
  }
#endif
#if defined(HORA_CRC_TARGET)
  if (UseInstruction()) return ~ByInstruction(state, bytes);
#endif
  return ~ByTables(state, bytes);
}

}  // namespace hora
