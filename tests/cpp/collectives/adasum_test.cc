#include "hora/collectives/adasum.h"

#include <cmath>
#include <limits>
#include <numeric>
#include <random>

#include "collectives/operands.h"
#include "hora/base/check.h"

namespace hora {
namespace {

using Vector = std::vector<double>;

// Combines one tensor of two ranks with the formula from the paper.
Vector Combined(const Vector& a, const Vector& b) {
  const auto dot = [](const Vector& x, const Vector& y) {
    return std::inner_product(x.begin(), x.end(), y.begin(), 0.0);
  };
  const double ab = dot(a, b), aa = dot(a, a), bb = dot(b, b);
  Vector result(a.size());
  for (std::size_t i = 0; i < a.size(); ++i) {
    result[i] = (aa == 0 ? 1 : 1 - ab / (2 * aa)) * a[i] + (bb == 0 ? 1 : 1 - ab / (2 * bb)) * b[i];
  }
  return result;
}

Vector Reference(std::vector<Vector> ranks) {
  while (ranks.size() > 1) {
    std::vector<Vector> next;
    for (std::size_t i = 0; i + 1 < ranks.size(); i += 2) {
      next.push_back(Combined(ranks[i], ranks[i + 1]));
    }
    if (ranks.size() % 2 == 1) next.push_back(ranks.back());
    ranks = std::move(next);
  }
  return ranks[0];
}

Bytes Stored(DType dtype, const Vector& values) {
  Bytes bytes(values.size() * SizeOf(dtype));
  for (std::size_t i = 0; i < values.size(); ++i) {
    std::byte* const to = bytes.data() + i * SizeOf(dtype);
    const auto narrow = static_cast<float>(values[i]);
    if (dtype == DType::kFloat16) StoreAs(FloatToHalf(narrow), to);
    if (dtype == DType::kBFloat16) StoreAs(FloatToBFloat16(narrow), to);
    if (dtype == DType::kFloat32) StoreAs(narrow, to);
    if (dtype == DType::kFloat64) StoreAs(values[i], to);
  }
  return bytes;
}

template <class T>
T LoadAs(const std::byte* from) {
  T value;
  std::memcpy(&value, from, sizeof(value));
  return value;
}

Vector Loaded(DType dtype, const Bytes& bytes) {
  Vector values;
  for (std::size_t at = 0; at < bytes.size(); at += SizeOf(dtype)) {
    const std::byte* const from = bytes.data() + at;
    if (dtype == DType::kFloat16) values.push_back(HalfToFloat(LoadAs<std::uint16_t>(from)));
    if (dtype == DType::kBFloat16) values.push_back(BFloat16ToFloat(LoadAs<std::uint16_t>(from)));
    if (dtype == DType::kFloat32) values.push_back(LoadAs<float>(from));
    if (dtype == DType::kFloat64) values.push_back(LoadAs<double>(from));
  }
  return values;
}

double EpsilonOf(DType dtype) {
  if (dtype == DType::kFloat16) return 0x1p-10;
  if (dtype == DType::kBFloat16) return 0x1p-7;
  return dtype == DType::kFloat32 ? 0x1p-22 : 0x1p-50;
}

// batch[rank][tensor]
using Batch = std::vector<std::vector<Vector>>;

struct Options {
  OpParams params = Params(DType::kFloat32, ReduceOp::kAdasum);
  RankSet absent;
  int segments = 1;
  bool in_place = true;
};

Vector Joined(const std::vector<Vector>& tensors) {
  Vector all;
  for (const Vector& tensor : tensors) all.insert(all.end(), tensor.begin(), tensor.end());
  return all;
}

// Runs the batch, checks that all ranks have bitwise equal results, and returns the result.
Bytes Combine(ShmGroup& group, const Batch& batch, const Options& options) {
  const DType dtype = options.params.dtype;
  std::vector<Bytes> results(batch.size());
  group.RunOk([&](int rank, ShmBackend& backend) {
    const Bytes operand = Stored(dtype, Joined(batch[rank]));
    SegmentedBuffer in(operand, options.segments, SizeOf(dtype), 1);
    SegmentedBuffer out(Bytes(operand.size()), options.segments, SizeOf(dtype), 2);
    CollectiveCall call = AllreduceCall(options.params, group.size(), in.Stream(),
                                        options.in_place ? in.Stream() : out.Stream());
    call.absent = options.absent;
    for (const Vector& tensor : batch[rank]) {
      call.tensor_bytes.push_back(tensor.size() * SizeOf(dtype));
    }
    Status status = RunAdasum(backend, rank, call);
    results[rank] = options.in_place ? in.Contents() : out.Contents();
    EXPECT_TRUE(options.in_place || in.Contents() == operand) << "the input changed";
    return status;
  });
  for (const Bytes& result : results) EXPECT_TRUE(result == results[0]) << "ranks differ";
  return results[0];
}

Batch RandomBatch(int ranks, const std::vector<std::size_t>& sizes, DType dtype,
                  std::uint64_t seed) {
  std::mt19937_64 random(seed);
  std::normal_distribution<double> normal;
  Batch batch(ranks);
  for (auto& tensors : batch) {
    for (const std::size_t elements : sizes) {
      Vector tensor(elements);
      for (double& x : tensor) x = normal(random) + 0.5;  // neither parallel nor orthogonal
      tensors.push_back(Loaded(dtype, Stored(dtype, tensor)));
    }
  }
  return batch;
}

void ExpectReference(const Batch& batch, const Options& options, const Bytes& result) {
  const OpParams& params = options.params;
  const Vector got = Loaded(params.dtype, result);
  std::size_t at = 0;
  for (std::size_t t = 0; t < batch[0].size(); ++t) {
    std::vector<Vector> operands;
    for (std::size_t rank = 0; rank < batch.size(); ++rank) {
      if (options.absent.Contains(static_cast<int>(rank))) continue;
      operands.push_back(batch[rank][t]);
      for (double& x : operands.back()) x *= params.prescale;
    }
    for (double expected : Reference(operands)) {
      expected *= params.postscale;
      const double tolerance = EpsilonOf(params.dtype) * (4 + std::abs(expected));
      ASSERT_NEAR(got[at], expected, tolerance) << "tensor " << t << ", element " << at;
      ++at;
    }
  }
  EXPECT_EQ(at, got.size());
}

class Adasum : public testing::TestWithParam<int> {};

TEST_P(Adasum, MatchesReferenceTreePerTensor) {
  ShmGroup group(GetParam(), 1024);
  std::uint64_t seed = 0;
  for (const DType dtype : {DType::kFloat32, DType::kFloat64, DType::kFloat16, DType::kBFloat16}) {
    for (const std::vector<std::size_t>& sizes : std::vector<std::vector<std::size_t>>{
             {1000}, {1}, {2, 1, 0, 3}, {17, 400, 1, 5, 2049}, {0}, {}}) {
      Options options;
      options.params.dtype = dtype;
      options.segments = 1 + static_cast<int>(seed % 9);
      options.in_place = seed % 2 == 0;
      const Batch batch = RandomBatch(GetParam(), sizes, dtype, ++seed);
      ExpectReference(batch, options, Combine(group, batch, options));
    }
  }
}

TEST_P(Adasum, ResultDoesNotDependOnFusion) {
  ShmGroup group(GetParam(), 1024);
  Options options;
  options.params.dtype = DType::kFloat64;
  const Batch batch = RandomBatch(GetParam(), {700, 3, 2049, 400}, DType::kFloat64, 9);
  Bytes separate;
  for (std::size_t tensor = 0; tensor < batch[0].size(); ++tensor) {
    Batch alone;
    for (const auto& tensors : batch) alone.push_back({tensors[tensor]});
    const Bytes result = Combine(group, alone, options);
    separate.insert(separate.end(), result.begin(), result.end());
  }
  EXPECT_TRUE(Combine(group, batch, options) == separate);
}

TEST_P(Adasum, AppliesPrescaleAndPostscale) {
  ShmGroup group(GetParam(), 1024);
  Options options;
  options.params.prescale = 0.25;
  options.params.postscale = 3;
  const Batch batch = RandomBatch(GetParam(), {40, 300}, DType::kFloat32, 5);
  ExpectReference(batch, options, Combine(group, batch, options));
}

TEST_P(Adasum, AddsOrthogonalVectors) {
  const int size = GetParam();
  ShmGroup group(size, 1024);
  Batch batch(size, {Vector(3 * size), Vector(size)});
  for (int rank = 0; rank < size; ++rank) {
    batch[rank][0][3 * rank + 1] = rank + 1.5;
    batch[rank][1][rank] = -2;
  }
  const Vector result = Loaded(DType::kFloat32, Combine(group, batch, {}));
  for (int i = 0; i < 3 * size; ++i) EXPECT_EQ(result[i], i % 3 == 1 ? i / 3 + 1.5 : 0.0);
  for (int i = 0; i < size; ++i) EXPECT_EQ(result[3 * size + i], -2);
}

TEST_P(Adasum, AveragesEqualVectors) {
  ShmGroup group(GetParam(), 1024);
  const Vector first = {1, -2, 4, 0.5}, second = {8, 0, 0, 0, 16};
  const Batch batch(GetParam(), {first, second});
  EXPECT_EQ(Loaded(DType::kFloat32, Combine(group, batch, {})), Joined({first, second}));
}

TEST_P(Adasum, IsDeterministicAcrossChunkSizes) {
  ShmGroup group(GetParam(), 512);
  const Batch batch = RandomBatch(GetParam(), {1000, 3, 777}, DType::kFloat32, 9);
  const Bytes first = Combine(group, batch, {});
  for (const std::uint64_t chunk : {64, 128, 512}) {
    group.Retune({.chunk_bytes = chunk});
    Options options;
    options.segments = 5;
    EXPECT_TRUE(Combine(group, batch, options) == first);
  }
}

TEST_P(Adasum, IgnoresZeroGradient) {
  const int size = GetParam();
  if (size == 1) return;
  ShmGroup group(size, 1024);
  // Equal vectors combine to the same vector in any tree. A zero that was averaged would halve it.
  const Vector vector = {3, -1, 2, 2, 7};
  for (int rank = 0; rank < size; ++rank) {
    Batch batch(size, {vector});
    batch[rank] = {Vector(vector.size())};
    EXPECT_EQ(Loaded(DType::kFloat32, Combine(group, batch, {})), vector);
  }
}

TEST_P(Adasum, ExcludesAbsentRanksFromTree) {
  const int size = GetParam();
  ShmGroup group(size, 1024);
  for (int rank = 0; rank < size && size > 1; ++rank) {
    Batch batch = RandomBatch(size, {33, 1, 500}, DType::kFloat32, 60 + rank);
    for (Vector& tensor : batch[rank]) {
      std::ranges::fill(tensor, std::numeric_limits<double>::quiet_NaN());
    }
    Options options;
    options.absent = RankSet::Of(rank);
    options.in_place = rank % 2 == 0;
    ExpectReference(batch, options, Combine(group, batch, options));
  }
}

INSTANTIATE_TEST_SUITE_P(Ranks, Adasum, testing::Values(1, 2, 3, 4, 5, 8),
                         testing::PrintToStringParamName());

// Adasum of a and c·a is (1 + c) / 2 · a.
TEST(AdasumOfTwo, AveragesParallelVectors) {
  ShmGroup group(2, 1024);
  const Batch batch = {{{2, 4, -6}}, {{6, 12, -18}}};
  EXPECT_EQ(Loaded(DType::kFloat32, Combine(group, batch, {})), (Vector{4, 8, -12}));
}

TEST(AdasumOfTwo, InterleavesWithOtherCollectives) {
  ShmGroup group(2, 256);
  group.RunOk([](int rank, ShmBackend& backend) {
    for (int round = 0; round < 50; ++round) {
      std::vector<float> values(100, 1.0f), sum(100, static_cast<float>(rank));
      const auto stream = [](std::vector<float>& of) {
        return ByteStream({std::as_writable_bytes(std::span(of))});
      };
      CollectiveCall adasum = AllreduceCall(Params(DType::kFloat32, ReduceOp::kAdasum), 2,
                                            stream(values), stream(values));
      adasum.tensor_bytes = {400};
      if (Status status = RunAdasum(backend, rank, adasum); !status.ok()) return status;
      CollectiveCall plain =
          AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2, stream(sum), stream(sum));
      if (Status status = backend.Execute(plain); !status.ok()) return status;
      EXPECT_EQ(values, std::vector<float>(100, 1.0f));
      EXPECT_EQ(sum, std::vector<float>(100, 1.0f));
    }
    return Status::Ok();
  });
}

TEST(AdasumBackend, GetsNoAlltoallTableUnlessItNeedsOne) {
  struct BackendWithoutTable : CollectiveBackend {
    std::string_view name() const override { return "without table"; }
    bool Supports(const OpParams&) const override { return true; }
    bool NeedsAlltoallTable() const override { return false; }
    void Retune(const Tuning&) override {}
    Status Execute(CollectiveCall& call) override {
      EXPECT_EQ(call.params.kind, OpKind::kAlltoall);
      EXPECT_TRUE(call.bytes_per_rank.empty());
      EXPECT_EQ(call.outputs.size(), 3u);
      return {StatusCode::kShutDown, "the test needs only the first call"};
    }
  } backend;
  std::vector<float> values(100);
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  CollectiveCall call =
      AllreduceCall(Params(DType::kFloat32, ReduceOp::kAdasum), 3, stream, stream);
  call.tensor_bytes = {400};
  call.absent = RankSet::Of(2);
  EXPECT_EQ(RunAdasum(backend, 0, call).code(), StatusCode::kShutDown);
}

TEST(AdasumFailure, PropagatesBackendError) {
  ShmGroup group(3, 256, std::chrono::milliseconds(150));
  const auto statuses = group.Run([](int rank, ShmBackend& backend) {
    if (rank == 2) return Status::Ok();
    std::vector<float> values(100);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kAdasum), 3, stream, stream);
    call.tensor_bytes = {400};
    return RunAdasum(backend, rank, call);
  });
  for (const int rank : {0, 1}) {
    EXPECT_EQ(statuses[rank].code(), StatusCode::kStalled);
    EXPECT_NE(statuses[rank].message().find("rank 2 ("), std::string::npos)
        << statuses[rank].message();
  }
}

TEST(AdasumChecks, RejectsInvalidCalls) {
  ShmGroup group(1, 256);
  group.RunOk([](int, ShmBackend& backend) {
    std::vector<float> values(4);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    const auto call = [&](DType dtype, std::vector<std::uint64_t> tensor_bytes) {
      CollectiveCall result = AllreduceCall(Params(dtype, ReduceOp::kAdasum), 1, stream, stream);
      result.tensor_bytes = std::move(tensor_bytes);
      return result;
    };
    CollectiveCall wrong_type = call(DType::kInt32, {16});
    CollectiveCall short_tensors = call(DType::kFloat32, {12});
    CollectiveCall valid = call(DType::kFloat32, {16});
    EXPECT_THROW((void)RunAdasum(backend, 0, wrong_type), InvariantError);
    EXPECT_THROW((void)RunAdasum(backend, 0, short_tensors), InvariantError);
    EXPECT_THROW((void)backend.Execute(valid), InvariantError);
    return RunAdasum(backend, 0, valid);
  });
}

}  // namespace
}  // namespace hora
