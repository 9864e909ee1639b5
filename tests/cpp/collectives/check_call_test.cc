#include "hora/collectives/check_call.h"

#include <gtest/gtest.h>

#include "collectives/shm_group.h"
#include "hora/base/check.h"

namespace hora {
namespace {

ByteStream StreamOf(Bytes& bytes) { return ByteStream({std::span(bytes)}); }

TEST(CheckCall, ThrowsOnSizeMismatch) {
  Bytes four(4), eight(8), twelve(12);
  CollectiveCall call = AllgatherCall(StreamOf(four), {StreamOf(four), StreamOf(eight)});
  EXPECT_NO_THROW(CheckCall(call, 0, 2));
  EXPECT_THROW(CheckCall(call, 1, 2), InvariantError) << "rank 1 contributes 8 bytes";
  EXPECT_THROW(CheckCall(call, 0, 3), InvariantError);
  call.outputs[1] = StreamOf(twelve);
  EXPECT_THROW(CheckCall(call, 0, 2), InvariantError) << "an output out of bounds";
}

TEST(CheckCall, ThrowsOnPartialElement) {
  Bytes bytes(6);
  const OpParams params{.dtype = DType::kFloat32, .reduce_op = ReduceOp::kSum};
  const CollectiveCall call = AllreduceCall(params, 2, StreamOf(bytes), StreamOf(bytes));
  EXPECT_THROW(CheckCall(call, 0, 2), InvariantError);
}

TEST(CheckCall, SupportedOnCpuChecksDeviceAndKernel) {
  EXPECT_TRUE(SupportedOnCpu({.dtype = DType::kFloat32, .reduce_op = ReduceOp::kSum}));
  EXPECT_FALSE(SupportedOnCpu({.dtype = DType::kBool, .reduce_op = ReduceOp::kAverage}));
  EXPECT_TRUE(SupportedOnCpu({.kind = OpKind::kAllgather, .dtype = DType::kComplex32}));
  EXPECT_FALSE(SupportedOnCpu({.kind = OpKind::kAllgather, .device = {DeviceType::kCuda, 0}}));
}

}  // namespace
}  // namespace hora
