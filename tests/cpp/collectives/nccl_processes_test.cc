// Tests NcclBackend over the fake NCCL with one process per rank, as in a real job.
#include <poll.h>

#include <cstdio>

#include "collectives/nccl_ranks.h"
#include "support/forked_child.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr int kProcesses = 2;

// Carries the unique ID from rank 0 to rank 1. Must be created before the fork.
class UniqueIdPipe {
 public:
  UniqueIdPipe() { EXPECT_EQ(pipe(ends_), 0); }
  UniqueIdPipe(const UniqueIdPipe&) = delete;
  UniqueIdPipe& operator=(const UniqueIdPipe&) = delete;
  ~UniqueIdPipe() {
    close(ends_[0]);
    close(ends_[1]);
  }

  UniqueIdExchange Of(int rank) const {
    return [this, rank](const std::string& message, TimePoint deadline) -> Result<std::string> {
      if (rank == 0) {
        const auto size = static_cast<ssize_t>(message.size());
        EXPECT_EQ(write(ends_[1], message.data(), message.size()), size);
        return message;
      }
      const auto left = std::chrono::duration_cast<std::chrono::milliseconds>(
          deadline - SteadyClock::Instance().Now());
      pollfd ready{.fd = ends_[0], .events = POLLIN, .revents = 0};
      if (poll(&ready, 1, static_cast<int>(left.count())) != 1) {
        return Fail(Error(StatusCode::kTimeout, "timed out waiting for rank 0's unique ID"));
      }
      std::string text(kMaxUniqueIdMessageBytes, '\0');
      text.resize(static_cast<std::size_t>(read(ends_[0], text.data(), text.size())));
      return text;
    };
  }

 private:
  int ends_[2] = {-1, -1};
};

// This process's rank of the group.
class OwnRank final : public BackendGroup {
 public:
  OwnRank(int rank, const UniqueIdPipe& pipe, std::function<Status()> abort_reason = {})
      : rank_(rank) {
    auto created = NcclCommunicator::Create(FakeNccl(), pipe.Of(rank),
                                            {.rank = rank,
                                             .size = kProcesses,
                                             .global_ranks = {},
                                             .name = "all",
                                             .timeout = kNcclTimeout,
                                             .abort_reason = std::move(abort_reason)});
    EXPECT_TRUE(created) << created.error().ToString();
    own_ = std::make_unique<NcclOnHost>(device_, std::move(created).value());
  }

  int size() const override { return kProcesses; }
  std::vector<int> ranks() const override { return {rank_}; }
  NcclOnHost& backend(int) override { return *own_; }
  Status Await() { return own_->Await(); }

 private:
  const int rank_;
  const std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>();
  std::unique_ptr<NcclOnHost> own_;
};

int ExitStatus() {
  std::fflush(nullptr);  // the child exits without flushing its failure messages
  return testing::Test::HasFailure() ? 1 : 0;
}

TEST(NcclProcesses, Conform) {
  const UniqueIdPipe pipe;
  const auto run = [&pipe](int rank) {
    {
      OwnRank own(rank, pipe);
      const Conformance conformance{
          .in_rank_order = false, .every_reduction = false, .edges = {40000}};
      ExpectAllreduces(own, conformance);
      ExpectAllgathers(own, conformance);
      ExpectAlltoalls(own, conformance);
      EXPECT_GT(FakeNcclControls().operations, 10);
    }
    EXPECT_EQ(FakeNcclControls().communicators, 0);
    return ExitStatus();
  };
  ForkedChild first([&] { return run(0); });
  ForkedChild second([&] { return run(1); });
  EXPECT_EQ(first.Join(), 0);
  EXPECT_EQ(second.Join(), 0);
}

Status Sum(OwnRank& own, int rank, float& value) {
  const ByteStream stream({std::as_writable_bytes(std::span(&value, 1))});
  CollectiveCall call =
      AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), kProcesses, stream, stream);
  call.params.device.type = DeviceType::kCuda;
  call.stream = own.backend(rank).stream();
  return own.backend(rank).backend().Execute(call);
}

// NCCL does not report a dead peer on the same host. hora's liveness check does, via abort_reason.
TEST(NcclProcesses, KilledPeerIsDetected) {
  const UniqueIdPipe pipe;
  const Signal summed;
  ForkedChild peer([&] {
    OwnRank own(1, pipe);
    float value = 2;
    EXPECT_OK(Sum(own, 1, value));
    EXPECT_OK(own.Await());
    EXPECT_EQ(value, 3);
    summed.Give();
    while (true) pause();
    return 0;
  });
  OwnRank own(0, pipe, [pid = peer.pid()] {
    siginfo_t info{};
    const int result = waitid(P_PID, static_cast<id_t>(pid), &info, WEXITED | WNOHANG | WNOWAIT);
    return result == 0 && info.si_pid == pid
               ? Error(StatusCode::kPeerFailed, "rank 1 was killed by signal {}", info.si_status)
               : Status::Ok();
  });
  float value = 1;
  EXPECT_OK(Sum(own, 0, value));
  summed.Take();
  EXPECT_OK(own.Await());
  EXPECT_EQ(value, 3);

  EXPECT_OK(Sum(own, 0, value));  // the peer never joins this call
  EXPECT_OK(own.backend(0).backend().Check());
  peer.Kill();
  Status status;
  const TimePoint deadline = SteadyClock::Instance().Now() + kNcclTimeout;
  while (status.ok() && SteadyClock::Instance().Now() < deadline) {
    status = own.backend(0).backend().Check();
  }
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_NE(status.message().find("rank 1 was killed by signal 9"), std::string::npos)
      << status.message();
  EXPECT_OK(own.Await()) << "the stream still hangs";
}

}  // namespace
}  // namespace hora
