// A lossless format that shortens zeros and floating-point numbers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "hora/tensor/byte_stream.h"

namespace hora {

// The format needs no data type. It divides the bytes into *blocks* of 1,024, and each block into 8
// *groups* of 128. Zeros pad the last block. The packed form is a sequence of these items:
//
//   [0] [n]                      n + 1 blocks of zeros
//   [groups] [modes] [4 planes]  one block; bit g of `groups` is clear if group g is all zeros
//
// Plane p consists of the bytes 4i + p of the nonzero groups, so it has 32 bytes for each. Plane 3
// of float32 numbers, and the planes 1 and 3 of bfloat16 numbers, hold the sign and the high bits
// of the exponent. Bits 2p and 2p + 1 of `modes` select the encoding of plane p:
//
//   0  zero     nothing
//   1  sparse   [one bit per byte] [the bytes whose bit is set]
//   2  raw      [the bytes]
//   3  nibbles  [base] [16 bytes per group] [one byte per escape]
//
// Byte i of a group's nibbles has the code of byte i in its low half, and that of byte i + 16 in
// its high half. Code 0 means zero, and code 1 the next escape. Any other code means base + code,
// rotated right by one bit. The base is at most 240, and only the planes of that mode have one.
// If all four modes are raw, the nonzero groups follow unchanged, instead of their planes.
enum class Packing : std::uint8_t {
  kNone,
  kZeros,  // omits the groups of zeros, and leaves the others unchanged
  kAll,
};

// Returns kAll if ActiveCpuLevel() has SIMD kernels, and otherwise kZeros.
Packing FastPacking();

// Writes the packed form of `from` to `to`, and returns its size. Returns nothing if it does not
// fit, or if a sample shows that the data will not shrink. May overwrite all of `to`. All CPU
// levels produce the same bytes. The output is valid even if `from` changes during the call.
std::optional<std::size_t> PackBytes(ByteStream& from, std::span<std::byte> to, Packing packing);

// Returns false unless `from` is a packed form of exactly to.size() bytes. `to` then has arbitrary
// contents. `from` may be untrusted.
[[nodiscard]] bool UnpackBytes(std::span<const std::byte> from, ByteStream& to);

}  // namespace hora
