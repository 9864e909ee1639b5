#include "hora/kernels/codec/topk.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstring>
#include <optional>

#include "hora/kernels/codec/quantize_block.h"
#include "hora/kernels/target_clones.h"
#include "hora/tensor/half.h"

namespace hora {
namespace {

static_assert(std::endian::native == std::endian::little);

// Writes or reads the Rice-coded gaps of one chunk sequentially.
class GapCode {
 public:
  static std::size_t Bytes(std::size_t kept, std::size_t elements) {
    const std::size_t lower = LowerBits(kept, elements);
    return (kept * (1 + lower) + ((elements - kept) >> lower) + 7) / 8;
  }

  GapCode(std::size_t kept, std::size_t elements)
      : lower_(LowerBits(kept, elements)), size_(Bytes(kept, elements)) {}

  std::span<std::byte> bytes() { return std::as_writable_bytes(std::span(words_)).first(size_); }

  void Put(std::size_t gap) {
    at_ += gap >> lower_;
    const std::uint64_t bits = (LowerOf(gap) << 1 | 1) << at_ % 32;
    words_[at_ / 32] |= static_cast<std::uint32_t>(bits);
    words_[at_ / 32 + 1] = static_cast<std::uint32_t>(bits >> 32);
    at_ += 1 + lower_;
  }

  std::optional<std::size_t> Take() {
    for (const std::size_t begin = at_; at_ < 8 * size_; at_ += 32) {
      if (Next() == 0) continue;
      at_ += static_cast<std::size_t>(std::countr_zero(Next()));
      const std::size_t gap = (at_ - begin) << lower_ | LowerOf(Next() >> 1);
      at_ += 1 + lower_;
      return gap;
    }
    return std::nullopt;
  }

 private:
  static std::size_t LowerBits(std::size_t kept, std::size_t elements) {
    return static_cast<std::size_t>(std::bit_width(elements / kept)) - 1;
  }
  std::uint64_t LowerOf(std::uint64_t bits) const { return bits & ((1u << lower_) - 1); }
  std::uint64_t Next() const {  // 32 bits at least
    return (std::uint64_t{words_[at_ / 32 + 1]} << 32 | words_[at_ / 32]) >> at_ % 32;
  }

  const std::size_t lower_;
  const std::size_t size_;
  std::size_t at_ = 0;                                        // in bits
  std::array<std::uint32_t, kMaxTopKElements / 16> words_{};  // at most 1.25 bits per element
};

// Signed, because more CPUs have SIMD comparisons for signed integers.
using Magnitude = std::int32_t;
Magnitude MagnitudeOf(float value) { return static_cast<Magnitude>(MagnitudeBits(value)); }

// Returns a threshold that exactly `kept` magnitudes reach. If ties prevent that, returns the
// `kept`th largest magnitude.
// One counting pass per threshold bit is faster than sorting, which mispredicts branches.
HORA_TARGET_CLONES Magnitude Threshold(std::span<const Magnitude> all, std::size_t kept) {
  Magnitude found = 0;
  for (Magnitude bit = 1 << 30; bit != 0; bit >>= 1) {
    std::uint32_t reaching = 0;
    for (const Magnitude magnitude : all) reaching += magnitude >= (found | bit) ? 1 : 0;
    if (reaching >= kept) found |= bit;
    if (reaching == kept) break;
  }
  return found;
}

// Returns a threshold that `kept` or slightly more values reach, computed from group maxima.
HORA_TARGET_CLONES Magnitude RoughThreshold(std::span<const float> values, std::size_t kept) {
  const std::size_t groups = std::min(values.size(), (2 * kept / 64 + 1) * 64);
  std::array<Magnitude, kMaxTopKElements> largest;  // NOLINT(*-member-init): written next
  std::fill_n(largest.begin(), groups, 0);
  for (std::size_t begin = 0; begin < values.size(); begin += groups) {
    const std::size_t count = std::min(groups, values.size() - begin);
    for (std::size_t i = 0; i < count; ++i) {
      largest[i] = std::max(largest[i], MagnitudeOf(values[begin + i]));
    }
  }
  return Threshold(std::span(largest).first(groups), kept);
}

// The values that may be in the top k, in index order.
struct Candidates {
  std::size_t count = 0;
  std::array<Magnitude, kMaxTopKElements> magnitudes;
  std::array<std::uint16_t, kMaxTopKElements> indices;
};

HORA_TARGET_CLONES void FindCandidates(std::span<const float> values, Magnitude threshold,
                                       Candidates& found) {
  std::array<std::uint8_t, kMaxTopKElements + 64> reaches;  // NOLINT(*-member-init): written next
  for (std::size_t i = 0; i < values.size(); ++i) reaches[i] = MagnitudeOf(values[i]) >= threshold;
  std::fill_n(&reaches[values.size()], 64, 0);
  for (std::size_t begin = 0; begin < values.size(); begin += 64) {
    std::uint64_t bits = 0;
    for (std::size_t i = 0; i < 64; i += 8) {
      std::uint64_t eight = 0;
      std::memcpy(&eight, &reaches[begin + i], sizeof(eight));
      bits |= eight * 0x0102040810204080u >> 56 << i;  // packs one bit from each byte
    }
    for (; bits != 0; bits &= bits - 1) {
      const std::size_t index = begin + static_cast<std::size_t>(std::countr_zero(bits));
      found.magnitudes[found.count] = MagnitudeOf(values[index]);
      found.indices[found.count++] = static_cast<std::uint16_t>(index);
    }
  }
}

}  // namespace

std::size_t TopKBytes(std::size_t kept, std::size_t elements) {
  return kept == 0 ? 0 : 2 * kept + GapCode::Bytes(kept, elements);
}

void EncodeTopK(std::size_t kept, std::span<const float> values, std::byte* to) {
  if (kept == 0) return;
  Candidates found;  // NOLINT(*-member-init): written next
  FindCandidates(values, RoughThreshold(values, kept), found);
  const auto magnitudes = std::span(found.magnitudes).first(found.count);
  const Magnitude threshold = Threshold(magnitudes, kept);
  auto equal =
      static_cast<std::ptrdiff_t>(kept) -
      std::ranges::count_if(magnitudes, [&](Magnitude magnitude) { return magnitude > threshold; });
  GapCode gaps(kept, values.size());
  for (std::size_t i = 0, next = 0; i < found.count; ++i) {
    if (magnitudes[i] < threshold || (magnitudes[i] == threshold && --equal < 0)) continue;
    const std::uint16_t value = FloatToBFloat16(values[found.indices[i]]);
    std::memcpy(to, &value, sizeof(value));
    to += sizeof(value);
    gaps.Put(found.indices[i] - next);
    next = found.indices[i] + 1u;
  }
  std::ranges::copy(gaps.bytes(), to);
}

bool DecodeTopK(std::size_t kept, const std::byte* from, std::span<float> values) {
  std::ranges::fill(values, 0.0f);
  if (kept == 0) return true;
  GapCode gaps(kept, values.size());
  std::memcpy(gaps.bytes().data(), from + 2 * kept, gaps.bytes().size());
  for (std::size_t i = 0, next = 0; i < kept; ++i) {
    next += gaps.Take().value_or(values.size());
    if (next >= values.size()) return false;
    std::uint16_t value = 0;
    std::memcpy(&value, from + 2 * i, sizeof(value));
    values[next++] = BFloat16ToFloat(value);
  }
  return true;
}

}  // namespace hora
