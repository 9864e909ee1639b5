// All numbers of a tensor encoded, chunk after chunk.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/compression.h"

namespace hora {

// A function of the number of elements alone.
std::size_t EncodedTensorBytes(const Compression& how, std::size_t elements);

// `lost` has as many numbers as `values`, or none: what it holds is sent with them, and what is
// lost now is left there.
void EncodeTensor(const Compression& how, std::span<const float> values, std::span<float> lost,
                  std::byte* to);

// False where the bytes are none that EncodeTensor makes of so many values, whoever sent them.
bool DecodeTensor(const Compression& how, std::span<const std::byte> from, std::span<float> values);

}  // namespace hora
