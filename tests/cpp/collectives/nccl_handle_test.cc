// Tests the call thread and the shutdown of a communicator, including NCCL calls that never return.
#include "collectives/nccl_fixtures.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

// --- NCCL's teardown calls return ---

TEST_F(NcclGroupTest, ShutdownIsGracefulWithoutFaults) {
  CreateGroup(2);
  EXPECT_OK(EnqueueSum(0));
  EXPECT_OK(EnqueueSum(1));
  ranks_.clear();  // waits for the streams
  EXPECT_EQ(values_, (std::vector<float>{2, 2}));
  EXPECT_EQ(aborts(), 0);
}

TEST_F(NcclGroupTest, ShutdownTimeoutAborts) {
  shutdown_timeout_ = kShort;
  CreateGroup(1);
  control_.faults.hang_at = 1;
  EXPECT_OK(EnqueueSum(0));
  ranks_.clear();
  EXPECT_TRUE(HaveAborted(1));
  EXPECT_OK(AwaitStream(0));
}

TEST_F(NcclGroupTest, ShutdownErrorAborts) {
  CreateGroup(1);
  control_.faults.fail_async_at = 1;
  device_->Hold(streams_[0].get());
  EXPECT_OK(EnqueueSum(0));
  device_->Release(streams_[0].get());
  ranks_.clear();
  EXPECT_TRUE(HaveAborted(1));
  EXPECT_OK(AwaitStream(0));
}

// NCCL does not finalize while a CUDA graph still references the communicator.
TEST_F(NcclGroupTest, ShutdownWithLiveGraphTimesOut) {
  shutdown_timeout_ = kShort;
  CreateGroup(1);
  device_->BeginCapture(streams_[0].get());
  EXPECT_OK(EnqueueSum(0));
  const Result<SimulatedGraph> graph = device_->EndCapture(streams_[0].get());
  ASSERT_TRUE(graph) << graph.error().ToString();
  ranks_.clear();
  EXPECT_TRUE(HaveAborted(1));
}

// --- Blocking communicators ---

class NcclBlockingTest : public NcclGroupTest {
 protected:
  NcclBlockingTest() { control_.non_blocking = false; }
};

TEST_F(NcclBlockingTest, LaunchesNeitherPollNorStartThreads) {
  control_.polls = 3;  // a non-blocking communicator would need that many queries per launch
  CreateGroup(1);
  const int queries = control_.queries;
  for (int i = 0; i < 100; ++i) EXPECT_OK(EnqueueSum(0));
  EXPECT_EQ(control_.queries, queries);
  EXPECT_OK(AwaitStream(0));
  ranks_.clear();
  EXPECT_EQ(threads_, 1);
  EXPECT_EQ(aborts(), 0);
}

TEST_F(NcclBlockingTest, DeadRankInterruptsBlockedLaunchAndUnblocksStream) {
  CreateGroup(1);
  control_.faults.hang_at = 1;
  control_.faults.block_at = 2;
  const int operations = control_.operations;
  EXPECT_OK(EnqueueSum(0));
  auto call_result = std::async(std::launch::async, [&] { return EnqueueSum(0); });
  EXPECT_TRUE(Eventually([&] { return control_.operations == operations + 2; }));
  EXPECT_OK(ranks_[0]->Check()) << "Check does not block";
  const int device_selections = threads_;
  peer_died_ = true;
  ExpectError(call_result.get(), StatusCode::kPeerFailed, {"rank 13 has died"});
  EXPECT_OK(AwaitStream(0));
  EXPECT_TRUE(HaveAborted(1));
  EXPECT_EQ(threads_, device_selections) << "any CUDA call may block until the abort";
}

TEST_F(NcclBlockingTest, DeadRankUnblocksStreamWithoutACaller) {
  CreateGroup(1);
  control_.faults.hang_at = 1;
  EXPECT_OK(EnqueueSum(0));
  peer_died_ = true;
  EXPECT_TRUE(HaveAborted(1));
  EXPECT_OK(AwaitStream(0));
}

TEST_F(NcclBlockingTest, BlockedCreationIsAbandoned) {
  control_.faults.rank = 1;
  control_.faults.creation = nccl::Result::kSystemError;
  ExpectError(Create(OptionsOf(0, 2, kShort)).error(), StatusCode::kTimeout,
              {"cannot create a communicator", "0.03 s"});
  EXPECT_TRUE(Eventually([&] { return control_.communicators == 1; }));
  EXPECT_EQ(aborts(), 0) << "an abort would free the memory that the creation uses";
}

// --- NCCL's teardown calls hang ---

class NcclHungTeardownTest : public NcclGroupTest {
 protected:
  NcclHungTeardownTest() { shutdown_timeout_ = kShort; }
  void TearDown() override {
    control_.faults.Clear();
    streams_.clear();  // blocks until the detached abort has finished
    NcclGroupTest::TearDown();
  }
};

TEST_F(NcclHungTeardownTest, HungAbortFailsImmediatelyAndLeaksCommunicator) {
  CreateGroup(1);
  control_.faults.hang_at = 1;
  control_.faults.end.abort_hangs = true;
  EXPECT_OK(EnqueueSum(0));
  ranks_[0]->Abort(Error(StatusCode::kStalled, "it takes too long"));
  const Status status = ranks_[0]->Check();
  ExpectError(status, StatusCode::kStalled, {"rank 7 ", "aborted: it takes too long"});
  EXPECT_EQ(EnqueueSum(0), status);
  EXPECT_FALSE(ranks_[0]->Shutdown()) << "NCCL may still use its resources";
  ranks_.clear();
  EXPECT_EQ(control_.communicators, 1);
  control_.faults.end.abort_hangs = false;
  EXPECT_OK(AwaitStream(0)) << "a late abort still unblocks the stream";
}

TEST_F(NcclHungTeardownTest, EnqueueErrorIsReportedDespiteHungAbort) {
  CreateGroup(1);
  control_.faults.fail_at = 1;
  control_.faults.end.abort_hangs = true;
  ExpectError(EnqueueSum(0), StatusCode::kPeerFailed, {"rank 7 ", "system error"});
}

TEST_F(NcclHungTeardownTest, AsyncErrorIsReportedDespiteHungAbort) {
  CreateGroup(1);
  control_.faults.fail_async_at = 1;
  control_.faults.end.abort_hangs = true;
  device_->Hold(streams_[0].get());
  EXPECT_OK(EnqueueSum(0));
  device_->Release(streams_[0].get());
  ExpectError(AwaitFailure(0), StatusCode::kPeerFailed, {"asynchronous error"});
}

TEST_F(NcclHungTeardownTest, CallTimesOutDespiteHungAbort) {
  call_timeout_ = kShort;
  CreateGroup(1);
  control_.polls = kForever;
  control_.faults.end.abort_hangs = true;
  ExpectError(EnqueueSum(0), StatusCode::kTimeout, {"allreduce: timed out after 0.03 s"});
}

TEST_F(NcclHungTeardownTest, HungFinalizeLeaksCommunicator) {
  rank0_shutdown_timeout_ = kNcclTimeout;
  CreateGroup(2);
  control_.faults.rank = 1;
  control_.faults.end.finalize_hangs = true;
  EXPECT_TRUE(ranks_[0]->Shutdown());
  EXPECT_FALSE(ranks_[1]->Shutdown());
  EXPECT_FALSE(ranks_[1]->Shutdown()) << "a second call does not wait";
  EXPECT_EQ(aborts(), 0) << "the abort must not overlap the hung finalize";
}

TEST_F(NcclHungTeardownTest, ReleasingRegistrationDoesNotWaitForFinalize) {
  CreateGroup(1);
  std::vector<std::byte> memory(4096);
  std::shared_ptr<void> held = ranks_[0]->Register(memory.data(), memory.size()).value();
  control_.faults.end.finalize_hangs = true;
  ranks_.clear();
  held.reset();
}

TEST_F(NcclHungTeardownTest, CreateTimesOutDespiteHungAbort) {
  NcclCommunicatorOptions options = OptionsOf(0, 2, kShort);  // rank 1 never joins
  options.shutdown_timeout = kShort;
  control_.faults.end.abort_hangs = true;
  ExpectError(Create(options).error(), StatusCode::kTimeout, {"cannot create a communicator"});
}

}  // namespace
}  // namespace hora
