// Options for compressing the operands of a reduction while they are sent between ranks.
#pragma once

#include <cstdint>
#include <string>

#include "hora/tensor/dtype.h"

namespace hora {

enum class Codec : std::uint8_t {
  kNone,
  kBFloat16,
  kFloat16,
  kInt8,    // one scale per 256 elements
  kInt4,    // one scale per 64 elements
  kOneBit,  // signs, and one mean magnitude per 128 elements
  kTopK,    // only the elements of largest magnitude
};
inline constexpr int kCodecCount = 7;

struct Compression {
  Codec codec = Codec::kNone;
  bool feedback = false;      // add the residual to the next tensor of the same name
  bool inside_hosts = false;  // also compress within a host; useful only for experiments
  float share = 0.0f;         // kTopK: the fraction of elements that is sent, in (0, 0.5]

  bool is_on() const { return codec != Codec::kNone; }

  friend bool operator==(const Compression&, const Compression&) = default;
};

std::string ToString(const Compression& compression);  // "none", "int8 with feedback", …

// Returns whether the codec is known and `share` is valid for it.
bool IsValid(const Compression& compression);

// Returns whether the codecs support `dtype`: float16, bfloat16 and float32.
bool IsCompressible(DType dtype);

}  // namespace hora
