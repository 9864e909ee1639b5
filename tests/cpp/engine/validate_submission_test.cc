#include "hora/engine/lanes/validate_submission.h"

#include <gtest/gtest.h>

#include <limits>
#include <string>
#include <vector>

#include "support/status_assertions.h"

namespace hora {
namespace {

TensorView ViewOf(Shape shape, DType dtype = DType::kFloat32) {
  return {.data = nullptr, .dtype = dtype, .device = {}, .shape = std::move(shape)};
}

TensorEntry EntryOf(OpKind kind, Shape shape, DType dtype = DType::kFloat32) {
  TensorEntry entry;
  entry.request.name = "x";
  entry.request.params.kind = kind;
  entry.request.params.dtype = dtype;
  entry.request.params.shape = shape;
  entry.input = entry.output = ViewOf(std::move(shape), dtype);
  return entry;
}

TensorEntry AlltoallOf(Shape shape, std::vector<std::int64_t> splits) {
  TensorEntry entry = EntryOf(OpKind::kAlltoall, std::move(shape));
  entry.splits = std::move(splits);
  return entry;
}

void ExpectRejected(const TensorEntry& entry, std::vector<std::string> parts, int rank = 0,
                    int size = 3, const RankMap& global_ranks = {}) {
  const Status status = CheckSubmission(entry, rank, size, global_ranks);
  EXPECT_EQ(status.code(), StatusCode::kInvalidArgument);
  parts.push_back("'x': ");
  for (const std::string& part : parts) {
    EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
  }
}

TEST(CheckSubmission, AlltoallNeedsOneSplitPerRankThatAddUp) {
  EXPECT_OK(CheckSubmission(AlltoallOf({6, 2}, {1, 2, 3}), 0, 3));
  EXPECT_OK(CheckSubmission(AlltoallOf({0}, {0, 0, 0}), 0, 3));
  ExpectRejected(AlltoallOf({6, 2}, {3, 3}), {"[3, 3]", "2 numbers", "3 ranks"});
  ExpectRejected(AlltoallOf({6, 2}, {1, 2, 2}), {"[1, 2, 2]", "adds up to 5", "[6, 2]", "6 rows"});
  ExpectRejected(AlltoallOf({6, 2}, {7, -1, 0}), {"-1 rows to rank 5"}, 0, 3, RankMap({1, 5, 9}));
  constexpr std::int64_t kHuge = std::numeric_limits<std::int64_t>::max();
  ExpectRejected(AlltoallOf({6, 2}, {kHuge, kHuge, 8}), {"6 rows"});
  ExpectRejected(AlltoallOf({}, {1, 1, 1}), {"no dimensions"});
}

TEST(CheckSubmission, ReducescatterNeedsRowsAndAnOutputOfThisRanksShare) {
  TensorEntry entry = EntryOf(OpKind::kReducescatter, {7, 2});
  entry.output = ViewOf({3, 2});
  EXPECT_OK(CheckSubmission(entry, 0, 3));
  ExpectRejected(entry, {"[3, 2]", "[2, 2]"}, 1);
  entry.request.params.reduce_op = ReduceOp::kAdasum;
  ExpectRejected(entry, {"Adasum", "allreduce only"});
  ExpectRejected(EntryOf(OpKind::kReducescatter, {}), {"no dimensions"});
}

TEST(CheckSubmission, AdasumTakesFloatingPointOnly) {
  TensorEntry entry = EntryOf(OpKind::kAllreduce, {4}, DType::kInt32);
  entry.request.params.reduce_op = ReduceOp::kAdasum;
  ExpectRejected(entry, {"int32", "float16, bfloat16, float32 and float64"});
  entry = EntryOf(OpKind::kAllreduce, {4}, DType::kBFloat16);
  entry.request.params.reduce_op = ReduceOp::kAdasum;
  EXPECT_OK(CheckSubmission(entry, 0, 3));
}

TEST(CheckSubmission, AGroupsTensorIsNamedByItsNumber) {
  TensorEntry entry = EntryOf(OpKind::kAllreduce, {4});
  entry.request.params.reduce_op = ReduceOp::kAverage;
  entry.request.params.rest.push_back({DType::kBool, {2}});
  entry.rest.push_back({ViewOf({2}, DType::kBool), ViewOf({2}, DType::kBool)});
  ExpectRejected(entry, {"tensor 2 of 2", "bool", "average"});
  entry.request.params.reduce_op = ReduceOp::kSum;
  EXPECT_OK(CheckSubmission(entry, 0, 3));
  entry.rest.front().output = ViewOf({3}, DType::kBool);
  ExpectRejected(entry, {"output of tensor 2 of 2", "[3]", "[2]"});
}

TEST(CheckSubmission, RejectsGroupsOfUnsupportedKinds) {
  TensorEntry entry = EntryOf(OpKind::kBroadcast, {4});
  entry.request.params.root_rank = 0;
  EXPECT_OK(CheckSubmission(entry, 0, 3));
  entry.request.params.rest.push_back({DType::kFloat32, {2}});
  entry.rest.push_back({ViewOf({2}), ViewOf({2})});
  ExpectRejected(entry, {"got 2 tensors", "one tensor"});
  entry.rest.clear();
  EXPECT_EQ(CheckSubmission(entry, 0, 3).code(), StatusCode::kInternal);
}

TEST(CheckSubmission, NamesRootsAndDevicesAreChecked) {
  TensorEntry entry = EntryOf(OpKind::kBroadcast, {4});
  entry.request.params.root_rank = 3;
  ExpectRejected(entry, {"root_rank 3", "0 to 2"});
  entry = EntryOf(OpKind::kAllreduce, {4});
  entry.request.name = "";
  EXPECT_EQ(CheckSubmission(entry, 0, 3).code(), StatusCode::kInvalidArgument);
  entry = EntryOf(OpKind::kJoin, {});
  ExpectRejected(entry, {"'join.noname'", "reserved for joins"});
  entry.request.name = kJoinName;
  EXPECT_OK(CheckSubmission(entry, 0, 3));
}

TEST(CheckSubmission, AllTensorsAreOnOneDevice) {
  std::byte memory[16];
  const auto on = [&](DeviceType type, std::int16_t index) {
    TensorView view = ViewOf({4});
    view.data = memory;
    view.device = {type, index};
    return view;
  };
  TensorEntry entry = EntryOf(OpKind::kAllreduce, {4});
  entry.request.params.device = {DeviceType::kCuda, 1};
  entry.input = entry.output = on(DeviceType::kCuda, 1);
  EXPECT_OK(CheckSubmission(entry, 0, 3));
  entry.output = on(DeviceType::kCpu, 0);
  ExpectRejected(entry, {"the output of the tensor is on cpu", "the operation is on cuda:1"});
  entry.output = on(DeviceType::kCuda, 1);
  entry.request.params.rest.push_back({DType::kFloat32, {4}});
  entry.rest.push_back({on(DeviceType::kCuda, 0), on(DeviceType::kCuda, 1)});
  ExpectRejected(entry, {"tensor 2 of 2 is on cuda:0", "the operation is on cuda:1"});
  entry.rest[0].input = ViewOf({4});
  EXPECT_OK(CheckSubmission(entry, 0, 3)) << "a tensor without memory has no device";
}

}  // namespace
}  // namespace hora
