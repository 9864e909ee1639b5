// Fixtures for testing NcclCommunicator with injected faults.
#pragma once

#include <future>

#include "collectives/nccl_ranks.h"
#include "support/awaiting.h"

namespace hora {

using CreateResult = Result<std::unique_ptr<NcclCommunicator>>;
using nccl::Api;
using nccl::Comm;
using nccl::DataType;
using nccl::RedOp;

inline constexpr Duration kShort = std::chrono::milliseconds(30);
inline constexpr int kForever = 1 << 30;  // number of in-progress results

inline NcclCommunicatorOptions OptionsOf(int rank, int size, Duration timeout = kNcclTimeout) {
  return {.rank = rank,
          .size = size,
          .device = 3,
          .global_ranks = RankMap({7, 9, 11, 13}),
          .name = "pairs",
          .timeout = timeout,
          .abort_reason = {}};
}

// Uses non-blocking communicators, as NCCL_COMM_BLOCKING=0 does, unless the test overrides that.
class NcclCommunicatorTest : public testing::Test {
 protected:
  NcclCommunicatorTest() { control_.non_blocking = true; }
  void TearDown() override {
    control_.faults.Clear();
    control_.polls = 0;
    control_.non_blocking = false;
    EXPECT_TRUE(Eventually([&] { return control_.communicators == 0; }));
    EXPECT_EQ(control_.registrations, 0);
    EXPECT_EQ(control_.late, 0);
  }

  CreateResult Create(const NcclCommunicatorOptions& options) {
    return NcclCommunicator::Create(
        FakeNccl(), ExchangeViaStore(store_, "id", options.rank == 0, options.abort_reason),
        options);
  }
  std::vector<std::future<CreateResult>> CreateAsync(
      const std::vector<NcclCommunicatorOptions>& all) {
    std::vector<std::future<CreateResult>> futures;
    for (const NcclCommunicatorOptions& options : all) {
      futures.push_back(
          std::async(std::launch::async, [this, options] { return Create(options); }));
    }
    return futures;
  }
  int aborts() const { return control_.aborts - aborts_before_; }
  bool HaveAborted(int count) const {  // polls, because aborts are asynchronous
    return Eventually([&] { return aborts() >= count; }) && aborts() == count;
  }

  FakeNcclControl& control_ = FakeNcclControls();
  const int aborts_before_ = control_.aborts;
  const std::shared_ptr<MemoryStore> store_ = std::make_shared<MemoryStore>();
};

// A group with one stream per rank, on which the rank allreduces one float.
class NcclGroupTest : public NcclCommunicatorTest {
 protected:
  // Always uses the long creation timeout; tests shorten only the timeout that they check.
  void CreateGroup(int size) {
    std::vector<NcclCommunicatorOptions> all;
    for (int rank = 0; rank < size; ++rank) {
      all.push_back(OptionsOf(rank, size));
      all.back().call_timeout = call_timeout_;
      all.back().shutdown_timeout =
          rank == 0 ? rank0_shutdown_timeout_.value_or(shutdown_timeout_) : shutdown_timeout_;
      all.back().set_device = [this] { ++threads_; };
      all.back().abort_reason = [this] {
        return peer_died_ ? Error(StatusCode::kPeerFailed, "rank 13 has died") : Status::Ok();
      };
      streams_.push_back(OwnedStream::Create(device_, 0, false).value());
    }
    values_.assign(static_cast<std::size_t>(size), 1);
    for (auto& future : CreateAsync(all)) {
      CreateResult created = future.get();
      ASSERT_TRUE(created) << created.error().ToString();
      ranks_.push_back(std::move(*created));
    }
  }
  void TearDown() override {
    ranks_.clear();
    streams_.clear();
    NcclCommunicatorTest::TearDown();
  }

  Status EnqueueSum(int rank) { return EnqueueSum(*ranks_[rank], rank); }
  Status EnqueueSum(NcclCommunicator& on, int rank) {
    return on.Enqueue("allreduce", [&](const Api& api, Comm comm) {
      float* const value = &values_[rank];
      return api.all_reduce(value, value, 1, DataType::kFloat32, RedOp::kSum, comm,
                            streams_[rank].get().native);
    });
  }
  Status AwaitStream(int rank) {
    const DeviceEvent end = device_->CreateEvent(0).value();
    Status status = device_->Record(end, streams_[rank].get());
    if (status.ok()) status = device_->Await(end, In(kLongTimeout));
    device_->Destroy(end);
    return status;
  }
  Status AwaitFailure(int rank) {
    Status status;
    EXPECT_TRUE(Eventually([&] { return !(status = ranks_[rank]->Check()).ok(); }));
    return status;
  }

  std::atomic<bool> peer_died_ = false;
  std::optional<Duration> call_timeout_;
  Duration shutdown_timeout_ = kNcclTimeout;
  std::optional<Duration> rank0_shutdown_timeout_;
  std::atomic<int> threads_ = 0;  // number of threads that the handles have started
  const std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>();
  std::vector<OwnedStream> streams_;
  std::vector<float> values_;
  std::vector<std::unique_ptr<NcclCommunicator>> ranks_;
};

}  // namespace hora
