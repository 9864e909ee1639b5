// Element-wise reduction over N sources in one pass: the arithmetic of every all-reduce.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora {

// out[i] = finish(op(pre(s0[i]), pre(s1[i]), …)), always combined in the order of `sources`, so the
// result has the same bits on every rank, CPU and run.
//   pre(x)    = x * prescale. Integers are scaled per source in fp64 and truncated, as in Horovod.
//   finish(y) = y * postscale. kAverage first divides by `divisor`: floats are multiplied by
//               postscale / divisor, and integers use exact division, truncated toward zero.
// - 16-bit and 8-bit floats are combined in fp32 and rounded once, to nearest even. 8-bit overflow
//   matches PyTorch's casts (e4m3fn: the largest value, e5m2: infinity, "fnuz" formats: NaN).
// - Complex numbers are reduced as pairs of floats, and support only sum and average.
// - Integers wrap around, but averages and scaled sums use exact sums, so a mean never overflows.
//   Scaled values saturate.
// - For bool, sum and max are "or", min and product are "and", and scales are ignored. kAverage is
//   not supported.
// - Bitwise operators ignore the scales.
// - min and max of floats propagate NaN. A NaN result is the canonical quiet NaN on every CPU,
//   except that a single unscaled source is copied unchanged.
struct ReduceSpec {
  DType dtype = DType::kFloat32;
  ReduceOp op = ReduceOp::kSum;
  double prescale = 1.0;
  double postscale = 1.0;
  int divisor = 1;
};

// Reduces `count` elements of every source and writes the result to every destination. A
// destination may equal a source, but must not overlap one partially. Any alignment works. Requires
// IsReducible(dtype, op); Adasum is not supported.
void Reduce(const ReduceSpec& spec, std::span<const std::byte* const> sources,
            std::span<std::byte* const> destinations, std::size_t count);

}  // namespace hora
