// Tests the stream order of StagedBackend, and its behavior with hung or lost devices.
#include <future>
#include <semaphore>

#include "collectives/staged_ranks.h"
#include "support/deadline.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

Bytes SomeBytes(std::size_t count) { return RandomBytes(count, std::uint64_t{2026}); }

// A single rank whose device and stream the test controls.
class OneRank {
 public:
  explicit OneRank(StagingOptions options = LongTimeoutOptions(), Backends inner = ShmBackends(1))
      : inner_(std::move(inner[0])), options_(std::move(options)) {
    options_.chunk_bytes = kStagedChunk;
    staged_ = std::make_unique<StagedBackend>(device_, 0, pinned_, *inner_, options_);
  }

  static StagingOptions LongTimeoutOptions() {
    StagingOptions options;
    options.timeout = kLongTimeout;
    return options;
  }

  // In a group of one, every kind of call has one input, one output and one size.
  Status Execute(OpKind kind, SegmentedBuffer& in, SegmentedBuffer& out) {
    CollectiveCall call =
        AllreduceCall(Params(DType::kUInt8, ReduceOp::kSum), 1, in.Stream(), out.Stream());
    call.params.kind = kind;
    call.params.root_rank = 0;
    return Execute(call);
  }
  Status Execute(CollectiveCall& call) {
    call.params.device = Device{DeviceType::kCuda};
    call.stream = stream();
    return staged_->Execute(call);
  }

  void AwaitStream() {
    const DeviceEvent end = device_->CreateEvent(0).value();
    EXPECT_OK(device_->Record(end, stream()));
    EXPECT_OK(device_->Await(end, std::chrono::steady_clock::now() + kLongTimeout));
    device_->Destroy(end);
  }

  // Destroys the backend and the pool, and returns the number of leaked pinned allocations. (Leaked
  // streams or events abort the process when the device is destroyed.)
  std::size_t LeakedPinnedAllocations() {
    staged_.reset();
    pinned_.reset();
    return device_->allocated_pinned();
  }

  SimulatedDevice& device() { return *device_; }
  DeviceStream stream() const { return stream_.get(); }

 private:
  const std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>();
  std::shared_ptr<PinnedPool> pinned_ = std::make_shared<PinnedPool>(device_, std::size_t{1} << 20);
  OwnedStream stream_ = OwnedStream::Create(device_, 0, false).value();
  const std::unique_ptr<CollectiveBackend> inner_;
  StagingOptions options_;
  std::unique_ptr<StagedBackend> staged_;
};

// --- Order ---------------------------------------------------------------------------------------

TEST(StagedOrder, ReadsInputAfterEarlierStreamWork) {
  std::binary_semaphore waits(0);
  std::atomic<bool> signaled = false;
  StagingOptions options = OneRank::LongTimeoutOptions();
  options.abort_reason = [&] {
    if (!signaled.exchange(true)) waits.release();
    return Status::Ok();
  };
  OneRank rank(options);
  const Bytes late = SomeBytes(3 * kStagedChunk);
  Bytes input(late.size()), output(late.size());
  rank.device().Hold(rank.stream());
  ASSERT_OK(rank.device().Copy(input.data(), late.data(), late.size(), rank.stream()));
  auto executed = std::async(std::launch::async, [&] {
    CollectiveCall call =
        AllreduceCall(Params(DType::kUInt8, ReduceOp::kSum), 1, ByteStream({std::span(input)}),
                      ByteStream({std::span(output)}));
    return rank.Execute(call);
  });
  EXPECT_TRUE(waits.try_acquire_for(kLongTimeout)) << "Execute does not wait for the stream";
  rank.device().Release(rank.stream());
  EXPECT_OK(executed.get());
  rank.AwaitStream();
  EXPECT_TRUE(output == late);
}

// A rank without an operand does not block, but its output is still written in stream order.
TEST(StagedOrder, WritesOutputInStreamOrder) {
  Backends inner = ShmBackends(2);
  const std::unique_ptr<CollectiveBackend> root = std::move(inner[0]);
  inner.erase(inner.begin());
  StagingOptions options = OneRank::LongTimeoutOptions();
  options.rank = 1;
  OneRank rank(options, std::move(inner));

  Bytes sent = SomeBytes(1000), received(sent.size()), before(sent.size()), after(sent.size());
  auto root_result = std::async(std::launch::async, [&] {
    const ByteStream stream({std::span(sent)});
    CollectiveCall call = BroadcastCall(0, 2, stream, stream);
    return root->Execute(call);
  });
  SimulatedDevice& device = rank.device();
  device.Hold(rank.stream());
  ASSERT_OK(device.Copy(before.data(), received.data(), sent.size(), rank.stream()));
  CollectiveCall call = BroadcastCall(0, 2, ByteStream(), ByteStream({std::span(received)}));
  EXPECT_OK(rank.Execute(call));
  ASSERT_OK(device.Copy(after.data(), received.data(), sent.size(), rank.stream()));
  EXPECT_OK(root_result.get());
  EXPECT_TRUE(received == Bytes(sent.size())) << "the stream is held";
  device.Release(rank.stream());
  rank.AwaitStream();
  EXPECT_TRUE(before == Bytes(sent.size()));
  EXPECT_TRUE(after == sent);
}

// --- Hung device ---------------------------------------------------------------------------------

TEST(StagedFailures, HungStreamTimesOutPermanently) {
  StagingOptions options;
  options.timeout = std::chrono::milliseconds(30);
  options.global_ranks = RankMap({7});
  OneRank rank(options);
  SegmentedBuffer in(SomeBytes(3 * kStagedChunk), 5, 1, 1), out(Bytes(3 * kStagedChunk), 1, 1, 1);
  rank.device().Hold(rank.stream());
  const Status status = rank.Execute(OpKind::kAllreduce, in, out);
  EXPECT_EQ(status.code(), StatusCode::kStalled);
  for (const char* part : {"rank 7", "allreduce of 12288 bytes", "device 0", "0.03 s", "hangs"}) {
    EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
  }
  rank.device().Release(rank.stream());
  rank.AwaitStream();  // also waits for the pending copies into `out`
  EXPECT_EQ(rank.Execute(OpKind::kAllreduce, in, out), status);
  EXPECT_EQ(rank.LeakedPinnedAllocations(), 0u);
}

TEST(StagedFailures, AbortReasonEndsWait) {
  StagingOptions options = OneRank::LongTimeoutOptions();
  const Status cause(StatusCode::kPeerFailed, "rank 3 has died");
  options.abort_reason = [&] { return cause; };
  OneRank rank(options);
  SegmentedBuffer in(SomeBytes(100), 2, 1, 1), out(Bytes(100), 1, 1, 1);
  rank.device().Hold(rank.stream());
  EXPECT_EQ(rank.Execute(OpKind::kAlltoall, in, out), cause);
  rank.device().Release(rank.stream());
  EXPECT_EQ(rank.LeakedPinnedAllocations(), 0u);
}

TEST(StagedFailures, WaitYieldsToUrgentWork) {
  OneRank* rank_pointer = nullptr;
  int yields = 0;
  StagingOptions options = OneRank::LongTimeoutOptions();
  options.preemption = {.requested = [&] { return yields == 0; },
                        .yield =
                            [&] {
                              ++yields;
                              rank_pointer->device().Release(rank_pointer->stream());
                              return Status::Ok();
                            }};
  OneRank rank(options);
  rank_pointer = &rank;
  SegmentedBuffer in(SomeBytes(100), 2, 1, 1), out(Bytes(100), 1, 1, 1);
  rank.device().Hold(rank.stream());
  EXPECT_OK(rank.Execute(OpKind::kAllreduce, in, out));
  EXPECT_EQ(yields, 1);
  rank.AwaitStream();
  EXPECT_TRUE(out.Contents() == in.Contents());
}

// --- Lost device ---------------------------------------------------------------------------------

class StagedLoss : public testing::TestWithParam<OpKind> {};

// Loses the device at the first runtime call, then at the second, and so on until no call fails.
TEST_P(StagedLoss, AtAnyCallFailsPermanentlyWithoutLeaks) {
  int losses = 0;
  for (bool survived = false; !survived; ++losses) {
    ASSERT_LT(losses, 1000);
    SegmentedBuffer in(SomeBytes(4 * kStagedChunk + 8), 7, 1, 1),
        out(Bytes(4 * kStagedChunk + 8), 9, 1, 2);
    OneRank rank;
    rank.device().LoseAfter(losses + 1);
    Status status = rank.Execute(GetParam(), in, out);
    if (status.ok()) status = rank.Execute(GetParam(), in, out);
    survived = status.ok();
    if (survived) {
      rank.device().LoseAfter(0);
      rank.AwaitStream();
      EXPECT_TRUE(out.Contents() == in.Contents());
    } else {
      EXPECT_EQ(status.code(), StatusCode::kInternal) << status.ToString();
      for (const char* part : {"rank 0: ", "device 0 is lost", "restart the job"}) {
        EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
      }
      EXPECT_EQ(rank.Execute(GetParam(), in, out), status);
    }
    EXPECT_EQ(rank.LeakedPinnedAllocations(), 0u) << "lost at call " << losses + 1;
  }
  EXPECT_GT(losses, 20) << "two operations have more calls";
}

INSTANTIATE_TEST_SUITE_P(Kinds, StagedLoss,
                         testing::Values(OpKind::kAllreduce, OpKind::kBroadcast, OpKind::kAllgather,
                                         OpKind::kAlltoall, OpKind::kReducescatter),
                         [](const auto& tested) { return std::string(ToString(tested.param)); });

// The other ranks detect the failure through the timeout of their inner backend.
TEST(StagedFailures, LostDeviceFailsAllRanks) {
  Backends inner = ShmBackends(2, 1024, std::chrono::milliseconds(200));
  std::vector<std::unique_ptr<OneRank>> ranks;
  for (int rank = 0; rank < 2; ++rank) {
    StagingOptions options = OneRank::LongTimeoutOptions();
    options.rank = rank;
    Backends own;
    own.push_back(std::move(inner[static_cast<std::size_t>(rank)]));
    ranks.push_back(std::make_unique<OneRank>(options, std::move(own)));
  }
  ranks[1]->device().LoseAfter(5);
  const auto run = [&](int rank) {
    Bytes values(10 * kStagedChunk);
    const ByteStream stream({std::span(values)});
    CollectiveCall call = AllreduceCall(Params(DType::kUInt8, ReduceOp::kSum), 2, stream, stream);
    const Status status = ranks[static_cast<std::size_t>(rank)]->Execute(call);
    ranks[static_cast<std::size_t>(rank)].reset();  // before the memory
    return status;
  };
  auto other = std::async(std::launch::async, run, 0);
  EXPECT_EQ(run(1).code(), StatusCode::kInternal);
  const Status status = other.get();
  EXPECT_FALSE(status.ok());
  EXPECT_NE(status.message().find("rank 1"), std::string::npos) << status.ToString();
}

}  // namespace
}  // namespace hora
