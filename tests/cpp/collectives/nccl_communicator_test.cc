// Tests creation, calls, splits and registrations. nccl_handle_test.cc covers shutdown.
#include "collectives/nccl_fixtures.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

// --- Creation ------------------------------------------------------------------------------------

TEST_F(NcclCommunicatorTest, CreateWaitsWhileNcclIsInProgress) {
  control_.polls = 500;
  for (auto& future : CreateAsync({OptionsOf(0, 2), OptionsOf(1, 2)})) {
    const CreateResult created = future.get();
    ASSERT_TRUE(created) << created.error().ToString();
    EXPECT_OK((*created)->Check());
  }
  EXPECT_EQ(aborts(), 0);
}

TEST_F(NcclCommunicatorTest, UniqueIdFailureOnRank0FailsAllRanks) {
  control_.faults.unique_id = nccl::Result::kSystemError;
  const char* rank = "rank 7 ";
  for (auto& future : CreateAsync({OptionsOf(0, 2), OptionsOf(1, 2)})) {
    ExpectError(future.get().error(), StatusCode::kPeerFailed,
                {"NCCL, ", rank, "(cuda:3) of 'pairs', ranks ", "cannot create a communicator: ",
                 "rank 7 cannot create a unique ID: system error"});
    rank = "rank 9 ";
  }
}

TEST_F(NcclCommunicatorTest, CreateRejectsInvalidUniqueId) {
  for (const std::string message : {"", "i", "something else", "itoo short"}) {
    const CreateResult created = NcclCommunicator::Create(
        FakeNccl(), [&](const std::string&, TimePoint) { return message; }, OptionsOf(1, 2));
    ExpectError(created.error(), StatusCode::kInternal, {"rank 9 ", "invalid NCCL unique ID"});
  }
}

TEST_F(NcclCommunicatorTest, CreateReportsImmediateNcclError) {
  control_.faults.creation = nccl::Result::kInvalidUsage;
  ExpectError(Create(OptionsOf(0, 1)).error(), StatusCode::kInvalidArgument,
              {"invalid usage (injected fault)", "check the NCCL_ variables"});
  control_.faults.creation = nccl::Result::kUnhandledCudaError;
  ExpectError(Create(OptionsOf(0, 1)).error(), StatusCode::kInternal, {"NCCL_DEBUG=WARN"});
}

TEST_F(NcclCommunicatorTest, CreateTimeoutAborts) {
  const CreateResult created = Create(OptionsOf(0, 2, kShort));  // rank 1 never joins
  ExpectError(created.error(), StatusCode::kTimeout,
              {"rank 7 ", "cannot create a communicator", "0.03 s", "NCCL_SOCKET_IFNAME"});
  EXPECT_TRUE(HaveAborted(1));
}

TEST_F(NcclCommunicatorTest, PeerFailureAbortsCreate) {
  std::atomic<bool> peer_died = false;
  NcclCommunicatorOptions options = OptionsOf(0, 2);
  options.abort_reason = [&] {
    return peer_died ? Error(StatusCode::kPeerFailed, "rank 9 has died") : Status::Ok();
  };
  auto futures = CreateAsync({options});
  EXPECT_TRUE(Eventually([&] { return control_.communicators == 1; }));
  peer_died = true;
  ExpectError(futures[0].get().error(), StatusCode::kPeerFailed, {"rank 7 ", "rank 9 has died"});
  EXPECT_TRUE(HaveAborted(1));
}

TEST_F(NcclCommunicatorTest, AbortReasonReportsPeersCreateFailure) {
  control_.faults.rank = 1;
  control_.faults.creation = nccl::Result::kSystemError;
  std::atomic<bool> peer_died = false;
  NcclCommunicatorOptions first = OptionsOf(0, 2);
  first.abort_reason = [&] {
    return peer_died ? Error(StatusCode::kPeerFailed, "rank 9 has no group") : Status::Ok();
  };
  auto futures = CreateAsync({first, OptionsOf(1, 2)});
  ExpectError(futures[1].get().error(), StatusCode::kPeerFailed, {"rank 9 ", "system error"});
  peer_died = true;
  ExpectError(futures[0].get().error(), StatusCode::kPeerFailed, {"rank 9 has no group"});
}

TEST_F(NcclCommunicatorTest, HungCreateIsAborted) {
  control_.faults.creation_hangs = true;
  ExpectError(Create(OptionsOf(0, 1, kShort)).error(), StatusCode::kTimeout, {"0.03 s"});
  EXPECT_TRUE(HaveAborted(1));
}

// --- Calls ---------------------------------------------------------------------------------------

TEST_F(NcclGroupTest, EnqueueWaitsUntilNcclAcceptsCall) {
  control_.polls = 300;
  CreateGroup(2);
  for (int i = 0; i < 3; ++i) {  // TearDown checks that no call overlapped a pending one
    EXPECT_OK(EnqueueSum(0));
    EXPECT_OK(EnqueueSum(1));
  }
  EXPECT_OK(AwaitStream(0));
  EXPECT_OK(AwaitStream(1));
  EXPECT_EQ(values_, (std::vector<float>{8, 8}));
}

TEST_F(NcclGroupTest, ImmediateErrorIsPermanent) {
  CreateGroup(1);
  control_.faults.fail_at = 1;
  control_.faults.failure = nccl::Result::kInvalidArgument;
  const Status status = EnqueueSum(0);
  ExpectError(status, StatusCode::kInvalidArgument,
              {"rank 7 ", "allreduce: invalid argument (injected fault)"});
  control_.faults.Clear();
  EXPECT_EQ(EnqueueSum(0), status);
  EXPECT_EQ(ranks_[0]->Check(), status);
  EXPECT_EQ(ranks_[0]->Register(nullptr, 1).error(), status);
  EXPECT_TRUE(HaveAborted(1));
}

// An NCCL group is thread-local. Left open, it would absorb calls on other communicators.
TEST_F(NcclGroupTest, FailedCallEndsNcclGroup) {
  CreateGroup(1);
  const auto fails = [](const Api&, Comm) { return nccl::Result::kInternalError; };
  ExpectError(ranks_[0]->Enqueue("nothing", fails), StatusCode::kInternal, {"internal error"});
  ranks_.clear();
  streams_.clear();
  CreateGroup(1);
  const int operations = control_.operations;
  EXPECT_OK(EnqueueSum(0));
  EXPECT_EQ(control_.operations, operations + 1);
  EXPECT_OK(AwaitStream(0));
}

TEST_F(NcclGroupTest, CheckDetectsAsyncErrorAndUnblocksStream) {
  CreateGroup(2);
  control_.faults.rank = 1;
  control_.faults.fail_async_at = 1;
  control_.faults.failure = nccl::Result::kRemoteError;
  device_->Hold(streams_[1].get());  // otherwise Enqueue itself could report the error
  EXPECT_OK(EnqueueSum(0));
  EXPECT_OK(EnqueueSum(1));
  device_->Release(streams_[1].get());
  ExpectError(AwaitFailure(1), StatusCode::kPeerFailed,
              {"rank 9 ", "asynchronous error: remote process exited", "check the other ranks"});
  EXPECT_OK(AwaitStream(1));
  EXPECT_OK(ranks_[0]->Check()) << "NCCL reports nothing on this rank";
  peer_died_ = true;
  ExpectError(AwaitFailure(0), StatusCode::kPeerFailed, {"rank 7 ", "aborted: rank 13 has died"});
  EXPECT_OK(AwaitStream(0));
}

TEST_F(NcclGroupTest, AbortUnblocksHungStream) {
  CreateGroup(1);
  control_.faults.hang_at = 1;
  EXPECT_OK(EnqueueSum(0));
  EXPECT_OK(ranks_[0]->Check());
  std::jthread([&] { ranks_[0]->Abort(Error(StatusCode::kStalled, "it takes too long")); }).join();
  EXPECT_OK(AwaitStream(0));
  const Status status = ranks_[0]->Check();
  ExpectError(status, StatusCode::kStalled, {"rank 7 ", "aborted: it takes too long"});
  ranks_[0]->Abort(Error(StatusCode::kShutDown, "again"));
  EXPECT_EQ(EnqueueSum(0), status) << "the first cause is kept";
  EXPECT_TRUE(HaveAborted(1));
}

TEST_F(NcclGroupTest, AbortFailsInProgressCall) {
  CreateGroup(1);
  control_.polls = kForever;
  const int operations = control_.operations;
  auto call_result = std::async(std::launch::async, [&] { return EnqueueSum(0); });
  EXPECT_TRUE(Eventually([&] { return control_.operations > operations; }));
  ranks_[0]->Abort(Error(StatusCode::kStalled, "it takes too long"));
  ExpectError(call_result.get(), StatusCode::kStalled, {"aborted: it takes too long"});
}

TEST_F(NcclGroupTest, AbortReasonFailsInProgressCall) {
  CreateGroup(1);
  control_.polls = kForever;
  const int operations = control_.operations;
  auto call_result = std::async(std::launch::async, [&] { return EnqueueSum(0); });
  EXPECT_TRUE(Eventually([&] { return control_.operations > operations; }));
  peer_died_ = true;
  ExpectError(call_result.get(), StatusCode::kPeerFailed, {"rank 13 has died"});
}

TEST_F(NcclGroupTest, InProgressCallTimesOut) {
  call_timeout_ = kShort;
  CreateGroup(1);
  control_.polls = kForever;
  ExpectError(EnqueueSum(0), StatusCode::kTimeout,
              {"rank 7 ", "allreduce: timed out after 0.03 s"});
  EXPECT_TRUE(HaveAborted(1));
}

// --- Registrations -------------------------------------------------------------------------------

TEST_F(NcclGroupTest, RegistrationLastsWhileHandleIsHeld) {
  CreateGroup(1);
  std::vector<std::byte> memory(4096);
  std::shared_ptr<void> held = ranks_[0]->Register(memory.data(), memory.size()).value();
  std::shared_ptr<void> other = ranks_[0]->Register(memory.data(), 64).value();
  EXPECT_EQ(control_.registrations, 2);
  held.reset();
  EXPECT_EQ(control_.registrations, 1);
  std::jthread([&] { other.reset(); }).join();
  EXPECT_EQ(control_.registrations, 0);
  control_.faults.registration = true;
  ExpectError(ranks_[0]->Register(memory.data(), 64).error(), StatusCode::kResource,
              {"rank 7 ", "cannot register 64 bytes: invalid usage"});
  EXPECT_OK(ranks_[0]->Check()) << "the caller decides whether to abort";
}

TEST_F(NcclGroupTest, RegistrationCanBeReleasedAfterShutdown) {
  CreateGroup(2);
  std::vector<std::byte> memory(4096);
  std::shared_ptr<void> finalized = ranks_[0]->Register(memory.data(), memory.size()).value();
  std::shared_ptr<void> aborted = ranks_[1]->Register(memory.data(), memory.size()).value();
  ranks_[1]->Abort(Error(StatusCode::kShutDown, "as it is"));
  std::jthread releaser([registration = std::move(aborted)]() mutable { registration.reset(); });
  ranks_.clear();
  EXPECT_EQ(control_.registrations, 0);
  finalized.reset();
}

}  // namespace
}  // namespace hora
