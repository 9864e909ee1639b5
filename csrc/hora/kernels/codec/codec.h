// Encodes and decodes chunks of floats with the codecs of tensor/compression.h.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/compression.h"
#include "hora/tensor/dtype.h"

namespace hora {

// Chunks are encoded independently. Every chunk of a tensor but the last has this many elements.
inline constexpr std::size_t kChunkElements = 4096;

// Returns the encoded size of a chunk, which never depends on the values.
std::size_t EncodedBytes(const Compression& compression, std::size_t elements);

// The 16-bit codecs and kTopK preserve Inf and NaN. With other codecs, a block with an Inf or NaN
// decodes as NaNs, and a block of values below 2^-100 as zeros. Encode and Decode do not allocate.
void Encode(const Compression& compression, std::span<const float> chunk, std::byte* to);
// Returns false if the input is malformed.
bool Decode(const Compression& compression, const std::byte* from, std::span<float> chunk);

// Returns whether an encoded chunk has no infinities or NaNs, without decoding it.
bool IsFinite(const Compression& compression, const std::byte* from, std::size_t elements);

// Convert a compressible dtype to floats times `factor`, and back, rounding to nearest even.
void LoadFloats(DType dtype, const std::byte* from, float factor, std::span<float> to);
void StoreFloats(DType dtype, std::span<const float> from, std::byte* to);

// Computes sum += values. The spans must have the same size.
void Add(std::span<const float> values, std::span<float> sum);
// Computes residual = wanted - sent. Flushes tiny differences to zero, because subnormal residuals
// would persist forever. The spans must have the same size.
void StoreResidual(std::span<const float> wanted, std::span<const float> sent,
                   std::span<float> residual);

}  // namespace hora
