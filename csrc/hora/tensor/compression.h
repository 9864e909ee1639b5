// Options for compressing the operands of a reduction while they are sent between ranks.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "hora/tensor/dtype.h"

namespace hora {

// The values are part of the wire format: append, never renumber.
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

struct CodecTraits {
  std::string_view name;   // the member of hora._core.Codec, and the class in hora.codecs
  std::string_view label;  // the codec in error messages
  bool has_share = false;  // uses Compression::share
};

// Returns the properties of `codec`. The name is empty if `codec` is not an enumerator.
constexpr CodecTraits TraitsOf(Codec codec) {
  switch (codec) {
    case Codec::kNone:
      return {.name = "Uncompressed", .label = "none"};
    case Codec::kBFloat16:
      return {.name = "BF16", .label = "bfloat16"};
    case Codec::kFloat16:
      return {.name = "FP16", .label = "float16"};
    case Codec::kInt8:
      return {.name = "Int8", .label = "int8"};
    case Codec::kInt4:
      return {.name = "Int4", .label = "int4"};
    case Codec::kOneBit:
      return {.name = "OneBit", .label = "one bit"};
    case Codec::kTopK:
      return {.name = "TopK", .label = "top", .has_share = true};
  }
  return {};
}

static_assert(TraitsOf(static_cast<Codec>(kCodecCount)).name.empty(),
              "kCodecCount must count every Codec");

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
