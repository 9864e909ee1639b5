// Floats encoded as tensor/compression.h names it, chunk by chunk.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/compression.h"
#include "hora/tensor/dtype.h"

namespace hora {

// A chunk is encoded by itself. All chunks of a tensor but the last have so many elements.
inline constexpr std::size_t kChunkElements = 4096;

// Bytes of a chunk of `elements`; with all codecs a function of their number alone.
std::size_t EncodedBytes(const Compression& how, std::size_t elements);

// A block with an infinity or a NaN comes back as NaNs, and as what it was from the 16-bit codecs
// and kTopK. Blocks whose numbers are all below 2^-100 are zeros. Neither allocates.
void Encode(const Compression& how, std::span<const float> chunk, std::byte* to);
// False: Encode makes no such bytes.
bool Decode(const Compression& how, const std::byte* from, std::span<float> chunk);

// Whether a chunk of `elements` has neither infinities nor NaNs, without decoding it.
bool IsFinite(const Compression& how, const std::byte* from, std::size_t elements);

// Numbers of a compressible type as floats, times `factor`; and back, to nearest even.
void LoadFloats(DType dtype, const std::byte* from, float factor, std::span<float> to);
void StoreFloats(DType dtype, std::span<const float> from, std::byte* to);

// Element by element, of equal numbers: sum += values; lost = wanted - sent, where that is not too
// small for anybody to miss it (subnormal numbers would never end).
void Add(std::span<const float> values, std::span<float> sum);
void StoreResidual(std::span<const float> wanted, std::span<const float> sent, std::span<float> lost);

}  // namespace hora
