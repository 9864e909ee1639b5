// Tests NcclBackend over the fake NCCL: conformance, stream order and device memory.
#include <algorithm>
#include <numeric>
#include <thread>

#include "collectives/nccl_ranks.h"
#include "collectives/nccl_single_rank.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

void ExpectAllButAdasum(BackendGroup& group) {
  const Conformance conformance{
      .in_rank_order = false, .every_reduction = false, .edges = {4096, 40000}};
  ExpectAllreduces(group, conformance);
  ExpectEveryReduction(group, conformance);
  ExpectAbsentRanks(group, conformance);
  ExpectReducescatters(group, conformance);
  ExpectAllgathers(group, conformance);
  ExpectBroadcasts(group, conformance);
  ExpectAlltoalls(group, conformance);
  ExpectMixedOps(group, conformance, 200);
}

class NcclConformance : public testing::TestWithParam<int> {
 protected:
  void SetUp() override { FakeNcclControls().polls = 2; }
  void TearDown() override {
    FakeNcclControls().polls = 0;
    EXPECT_EQ(FakeNcclControls().communicators, 0);
    EXPECT_EQ(FakeNcclControls().registrations, 0);
    EXPECT_EQ(FakeNcclControls().late, 0);
  }
};

TEST_P(NcclConformance, Conforms) {
  NcclRanks group(GetParam());
  ExpectAllButAdasum(group);
}

INSTANTIATE_TEST_SUITE_P(Ranks, NcclConformance, testing::Values(1, 2));
INSTANTIATE_TEST_SUITE_P(RanksExtended, NcclConformance, testing::Values(3, 5));

OpParams OnDevice(DType dtype, ReduceOp op, double prescale = 1) {
  OpParams params = Params(dtype, op, prescale);
  params.device.type = DeviceType::kCuda;
  return params;
}

TEST(NcclBackend, FusedBroadcastSpansSeveralChunks) {
  NcclRanks group(2);
  std::vector<std::uint32_t> expected((9 << 18) + 3);
  std::iota(expected.begin(), expected.end(), 0u);
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    std::vector<std::uint32_t> values = expected;
    if (rank != 1) std::ranges::fill(values, 0u);
    const std::span<std::byte> bytes = std::as_writable_bytes(std::span(values));
    const ByteStream tensors(
        {bytes.first(12), bytes.subspan(12, 5 << 20), bytes.subspan(12 + (5 << 20))});
    CollectiveCall call = BroadcastCall(1, 2, tensors, tensors);
    call.fused = true;
    Status status = backend.Execute(call);
    EXPECT_TRUE(values == expected) << "rank " << rank;
    return status;
  });
}

TEST(NcclBackend, RejectsUnsupportedReductions) {
  NcclRanks group(2);
  const NcclBackend& backend = group.backend(0).backend();
  EXPECT_TRUE(backend.Supports(OnDevice(DType::kInt64, ReduceOp::kSum)));
  EXPECT_TRUE(backend.Supports(OnDevice(DType::kBFloat16, ReduceOp::kAverage, 0.5)));
  EXPECT_FALSE(backend.Supports(OnDevice(DType::kInt64, ReduceOp::kAverage)));
  EXPECT_FALSE(backend.Supports(OnDevice(DType::kInt8, ReduceOp::kSum, 0.5)));
  EXPECT_FALSE(backend.Supports(OnDevice(DType::kInt16, ReduceOp::kSum)));
  EXPECT_FALSE(backend.Supports(OnDevice(DType::kFloat32, ReduceOp::kAdasum)));
  EXPECT_FALSE(backend.Supports(Params(DType::kFloat32, ReduceOp::kSum)));  // on the host
}

TEST(NcclBackend, IsStreamOrderedAndDoesNotCopySingleTensor) {
  NcclRanks group(2);
  std::vector<std::vector<float>> values(2, std::vector<float>(1000, 1));
  for (int rank : group.ranks()) group.device().Hold(group.backend(rank).stream());
  const auto enqueue = [&](int rank) {
    const ByteStream stream({std::as_writable_bytes(std::span(values[rank]))});
    CollectiveCall call =
        AllreduceCall(OnDevice(DType::kFloat32, ReduceOp::kSum), 2, stream, stream);
    call.stream = group.backend(rank).stream();
    return group.backend(rank).backend().Execute(call);
  };
  // sequential calls work, because Execute does not wait for peers
  for (int rank : group.ranks()) {
    values[rank].assign(1000, static_cast<float>(3 * rank));
    EXPECT_OK(enqueue(rank));
  }
  EXPECT_EQ(values[0][0], 0);
  EXPECT_EQ(values[1][0], 3);
  for (int rank : group.ranks()) group.device().Release(group.backend(rank).stream());
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    float last = 0;  // ordered after the earlier work on the stream
    const ByteStream stream({std::as_writable_bytes(std::span(&last, 1))});
    CollectiveCall call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2, stream, stream);
    Status status = backend.Execute(call);
    EXPECT_EQ(values[rank], std::vector<float>(1000, 3));
    return status;
  });
  EXPECT_EQ(group.device().launches(), 0);
}

TEST(NcclBackend, SingleRankCallsNcclOnlyIfRequested) {
  const auto device = std::make_shared<SimulatedDevice>();
  const auto operations_of = [](BackendGroup& group) {
    const int before = FakeNcclControls().operations;
    float value = 1, sum = 0;
    const ByteStream in({std::as_writable_bytes(std::span(&value, 1))});
    const ByteStream out({std::as_writable_bytes(std::span(&sum, 1))});
    const OpParams params = Params(DType::kFloat32, ReduceOp::kAverage, 3);
    for (CollectiveCall call :
         {AllreduceCall(params, 1, in, out), AllreduceCall(params, 1, in, in),
          ReducescatterCall(params, {in}, out), AllgatherCall(in, {out}),
          BroadcastCall(0, 1, in, out), AlltoallCall({sizeof(float)}, {in}, {out})}) {
      group.RunOk([&](int, CollectiveBackend& backend) { return backend.Execute(call); });
    }
    EXPECT_EQ(value, 3);  // reduced in place
    EXPECT_EQ(sum, 3);
    return FakeNcclControls().operations - before;
  };
  NcclRanks usual(1);
  EXPECT_EQ(operations_of(usual), 0);
  NcclSingleRank single_rank(device, FakeNccl());
  ASSERT_TRUE(single_rank.is_valid());
  EXPECT_EQ(operations_of(single_rank), 7);  // the alltoall is one send and one receive
}

TEST(NcclBackend, SingleRankConforms) {
  FakeNcclControls().polls = 2;
  ExpectNcclSingleRankConformance(std::make_shared<SimulatedDevice>(), FakeNccl());
  FakeNcclControls().polls = 0;
  EXPECT_EQ(FakeNcclControls().communicators, 0);
  EXPECT_EQ(FakeNcclControls().registrations, 0);
  EXPECT_EQ(FakeNcclControls().allocations, 0);
}

TEST(NcclBackend, RestoresCurrentDevice) {
  const auto device = std::make_shared<SimulatedDevice>(2);
  const auto current = [&] { return *device->Current(); };
  std::thread caller([&] {  // the current device is thread-local
    NcclSingleRank group(device, FakeNccl());
    ASSERT_TRUE(group.is_valid());
    ASSERT_OK(device->MakeCurrent(1));
    float value = 1;
    const ByteStream stream({std::as_writable_bytes(std::span(&value, 1))});
    CollectiveCall call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 1, stream, stream);
    EXPECT_OK(group.backend(0).Execute(call));
    EXPECT_EQ(current(), 1);
  });
  caller.join();
}

TEST(NcclBackend, InvalidArgumentFromNcclIsInternalAndFatal) {
  NcclRanks group(2);
  std::vector<float> values(10, 1.0F);
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  CollectiveCall call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2, stream, stream);
  call.params.device.type = DeviceType::kCuda;
  call.stream = group.backend(0).stream();
  FakeNcclControls().faults.failure = nccl::Result::kInvalidArgument;
  FakeNcclControls().faults.fail_at = 1;
  EXPECT_EQ(group.backend(0).backend().Execute(call).code(), StatusCode::kInternal);
  EXPECT_FALSE(group.backend(0).backend().Check().ok());
  FakeNcclControls().faults.Clear();
}

// Adjacent tensors would need no packing, but they may not be adjacent on the other ranks.
TEST(NcclBackend, UsesRegisteredMemoryOnAllRanksOrNone) {
  for (const auto& [fused, registers] : {std::pair{true, true}, {false, true}, {true, false}}) {
    NcclRanks group(2, kNcclTimeout, {.registers_buffers = registers});
    std::vector<Bytes> results(2);
    group.RunOk([&, is_fused = fused](int rank, CollectiveBackend& backend) {
      std::vector<float> values(64, static_cast<float>(rank + 1));
      Bytes contents(sizeof(float) * values.size());
      std::memcpy(contents.data(), values.data(), contents.size());
      SegmentedBuffer tensors(contents, rank == 0 ? 1 : 5, sizeof(float), 3);
      CollectiveCall call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2,
                                          tensors.Stream(), tensors.Stream());
      call.fused = is_fused;
      Status status = backend.Execute(call);
      results[static_cast<std::size_t>(rank)] = tensors.Contents();
      return status;
    });
    EXPECT_EQ(results[0], results[1]);
    EXPECT_EQ(FakeNcclControls().registrations, fused && registers ? 2 : 0);
    EXPECT_EQ(FakeNcclControls().allocations, fused && registers ? 2 : 0);
  }
  EXPECT_EQ(FakeNcclControls().allocations, 0);
}

class NcclMemory : public testing::Test {
 protected:
  void TearDown() override {
    FakeNcclControls().faults.Clear();
    EXPECT_EQ(FakeNcclControls().allocations, 0);
  }

  Status Allreduce(NcclRanks& group, std::size_t elements) {
    std::vector<float> values(elements, 1);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum, 2), 1, stream, stream);
    call.params.device.type = DeviceType::kCuda;
    call.fused = true;
    call.stream = group.backend(0).stream();
    Status status = group.backend(0).backend().Execute(call);
    if (status.ok()) status = group.backend(0).Await();
    EXPECT_EQ(values.back(), status.ok() ? 2 : 1);
    return status;
  }

  static NcclRanks SingleRankWith(ReclaimMemory reclaim_memory) {
    return NcclRanks(1, kNcclTimeout,
                     {.call_for_single_rank = true,
                      .reclaim_memory = std::move(reclaim_memory),
                      .registers_buffers = true});
  }
};

// NCCL hangs if only some ranks use registered memory, so there must be no fallback.
TEST_F(NcclMemory, AllocationOrRegistrationFailureIsFatal) {
  for (const bool registers : {true, false}) {
    FakeNcclFaults& faults = FakeNcclControls().faults;
    if (registers) faults.allocation = nccl::Result::kUnhandledCudaError;
    faults.registration = !registers;
    NcclRanks group = SingleRankWith({});
    const int operations = FakeNcclControls().operations;
    const Status status = Allreduce(group, 1000);
    EXPECT_EQ(status.code(), StatusCode::kResource) << status.ToString();
    for (const char* part : {"rank 0", registers ? "ncclMemAlloc: unhandled cuda error"
                                                 : "cannot register 4000 bytes: invalid usage"}) {
      EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
    }
    EXPECT_EQ(FakeNcclControls().operations, operations);
    EXPECT_EQ(group.device().allocated_device(), 0u);
    EXPECT_FALSE(group.backend(0).backend().Check().ok()) << "the group is aborted";
    faults.Clear();
  }
}

TEST_F(NcclMemory, OutgrownBuffersAreDeregisteredAndFreedIfMemoryIsShort) {
  NcclRanks group = SingleRankWith({});
  group.device().LimitMemory(6000);
  for (const auto& [elements, buffers] : {std::pair{10u, 1}, {1000u, 2}, {1100u, 1}}) {
    EXPECT_OK(Allreduce(group, elements));
    EXPECT_EQ(FakeNcclControls().allocations, buffers);
    EXPECT_EQ(FakeNcclControls().registrations, buffers);
  }
}

TEST_F(NcclMemory, ReclaimsMemoryBeforeFailing) {
  int reclaim_calls = 0;
  SimulatedDevice* device = nullptr;
  NcclRanks group = SingleRankWith([&] {
    ++reclaim_calls;
    device->LimitMemory(SIZE_MAX);
  });
  device = &group.device();
  device->LimitMemory(100);
  const Status status = Allreduce(group, 1000);
  EXPECT_OK(status);
  EXPECT_EQ(reclaim_calls, 1);
}

TEST_F(NcclMemory, OutOfMemoryErrorNamesSizeDeviceAndRemedy) {
  NcclRanks group = SingleRankWith({});
  group.device().LimitMemory(100);
  const Status status = Allreduce(group, 1000);
  EXPECT_EQ(status.code(), StatusCode::kResource);
  for (const char* part : {"cuda:0", "4000 bytes", "HORA_FUSION_THRESHOLD_BYTES"}) {
    EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
  }
  // The group is aborted, or peers would wait for an operation that was never enqueued.
  EXPECT_FALSE(group.backend(0).backend().Check().ok());
}

}  // namespace
}  // namespace hora
