// Encodes and decodes a whole tensor as a sequence of chunks.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/compression.h"

namespace hora {

// Returns the encoded size, which never depends on the values.
std::size_t EncodedTensorBytes(const Compression& compression, std::size_t elements);

// For error feedback, `residual` has the size of `values`: it is added to the values before
// encoding and receives the new encoding error. Pass an empty span to disable error feedback.
void EncodeTensor(const Compression& compression, std::span<const float> values,
                  std::span<float> residual, std::byte* to);

// Returns false if `from` is not a valid encoding of values.size() elements. Safe on any input.
bool DecodeTensor(const Compression& compression, std::span<const std::byte> from,
                  std::span<float> values);

}  // namespace hora
