// Tests that the bulk lane keeps several batches in flight between hosts.
#include <gtest/gtest.h>

#include <atomic>
#include <random>
#include <thread>
#include <vector>

#include "hora/base/format.h"
#include "hora/collectives/network/network_backend.h"
#include "hora/engine/lanes/bulk_lane.h"
#include "support/awaiting.h"
#include "support/loopback_transports.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

// Rank 0 is a bulk lane. The test is rank 1, which answers the lane's batches in any order.
class OverlappingBatches : public ::testing::Test, private Observer {
 protected:
  using Values = std::vector<float>;
  static constexpr std::size_t kElements = 20'000;

  void TearDown() override {
    is_aborted_.store(true);
    if (thread_.joinable()) thread_.join();
    Drop();
  }

  // Adds an in-place allreduce of a tensor of ones to the lane, as a batch of its own.
  std::shared_ptr<Handle> Add(std::size_t tensor) {
    const std::string name = fmt::format("batch {}", ++added_);
    TensorEntry entry;
    entry.request = {.name = name, .params = params_};
    entry.input = entry.output = {.data = reinterpret_cast<std::byte*>(tensors_[tensor].data()),
                                  .dtype = params_.dtype,
                                  .shape = params_.shape};
    const auto handle = entry.handle = std::make_shared<Handle>(name);
    EXPECT_OK(queue_.Push(std::move(entry)));
    const auto response = std::make_shared<Response>(Response{.name = name, .params = params_});
    lane_.Add({.agreed = {{response, queue_.Find(name)}}});
    options_.bell->Wake();
    return handle;
  }

  void RunLane() {
    thread_ = std::jthread([this] { status_ = lane_.Run([] { return false; }, [] {}); });
  }

  void Drop() {
    const MutexLock lock(lane_.mutex());
    lane_.Drop(Status(StatusCode::kShutDown, "the test has ended"));
  }

  // Contributes twos to the batch with this number, which starts at 1, and returns the sums.
  Values Answer(std::uint64_t batch) {
    Values values(kElements, 2.0f);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    peer_.Start({.operation = batch,
                 .call = {.params = params_,
                          .size = 2,
                          .bytes_per_rank = {stream.size()},
                          .inputs = {stream},
                          .outputs = {stream}}});
    std::vector<FinishedCall> finished;
    EXPECT_TRUE(Eventually([&] {
      peer_.Progress(finished);
      return !finished.empty();
    }));
    peer_.Cancel(batch);
    return values;
  }

  void OnBatchBegin(const OpLabel&, std::size_t, std::uint64_t) override {
    most_in_flight_ = std::max(most_in_flight_, ++in_flight_);
  }
  void OnBatchEnd(const OpLabel&, const Status&) override { --in_flight_; }

  const OpParams params_{.dtype = DType::kFloat32, .shape = {kElements}};
  const HostLayout layout_{std::vector{1, 1}};
  const std::vector<std::shared_ptr<TcpTransport>> transports_ = LoopbackTransports(2);
  std::atomic<bool> is_aborted_{false};
  const EndpointWaiterOptions options_{
      .transport = transports_[0], .timeout = kLongTimeout, .abort_reason = [this] {
        return is_aborted_.load() ? Status(StatusCode::kShutDown, "aborted") : Status::Ok();
      }};
  std::vector<Values> tensors_{Executor::kMaxStartedBatches + 4, Values(kElements, 1.0f)};
  int added_ = 0;
  std::atomic<std::size_t> in_flight_{0};
  std::size_t most_in_flight_ = 0;
  TensorQueue queue_;
  BulkLane lane_{std::make_unique<Executor>(ExecutorOptions{.size = 2, .bulk = true},
                                            std::make_unique<NetworkBackend>(layout_, options_),
                                            nullptr, queue_, static_cast<Observer&>(*this)),
                 /*timed=*/true};
  ConcurrentRunner peer_{*transports_[1], options_.context, {.rank = 1, .layout = layout_}, [] {}};
  Status status_;
  std::jthread thread_;
};

TEST_F(OverlappingBatches, SecondBatchIsSentBeforeTheFirstHasFinished) {
  const auto first = Add(0);
  RunLane();
  ASSERT_TRUE(Eventually([&] { return in_flight_.load() == 1; }));
  const auto second = Add(1);
  EXPECT_EQ(Answer(2), Values(kElements, 3.0f));
  EXPECT_FALSE(first->done() || second->done()) << "handles complete in order";
  EXPECT_EQ(Answer(1), Values(kElements, 3.0f));
  thread_.join();
  EXPECT_TRUE(status_.ok() && first->done() && second->done() && lane_.idle());
  EXPECT_EQ(tensors_[0], Values(kElements, 3.0f));
  EXPECT_EQ(tensors_[1], Values(kElements, 3.0f));
  const std::vector<BulkLane::Timing> timings = lane_.TakeTimings();
  ASSERT_EQ(timings.size(), 1u);
  EXPECT_EQ(timings[0].bytes, 2 * kElements * sizeof(float));
}

TEST_F(OverlappingBatches, NumberOfBatchesInFlightIsBounded) {
  for (std::size_t tensor = 0; tensor < tensors_.size(); ++tensor) Add(tensor);
  RunLane();
  ASSERT_TRUE(Eventually([&] { return in_flight_.load() >= Executor::kMaxStartedBatches; }));
  for (std::size_t batch = 1; batch <= tensors_.size(); ++batch) Answer(batch);
  thread_.join();
  EXPECT_EQ(most_in_flight_, Executor::kMaxStartedBatches);
  EXPECT_EQ(tensors_, std::vector(tensors_.size(), Values(kElements, 3.0f)));
}

TEST_F(OverlappingBatches, BatchesThatShareMemoryRunInOrder) {
  Add(0);
  Add(0);
  RunLane();
  EXPECT_EQ(Answer(1), Values(kElements, 3.0f));
  EXPECT_EQ(Answer(2), Values(kElements, 5.0f));
  thread_.join();
  EXPECT_EQ(most_in_flight_, 1u);
}

TEST_F(OverlappingBatches, LostPeerFailsTheLaneAndCompletesNoHandle) {
  const std::vector handles{Add(0), Add(1), Add(2)};
  RunLane();
  Answer(3);
  transports_[1]->Close(Duration::zero());
  thread_.join();
  ExpectError(status_, StatusCode::kPeerFailed, {"lost its connection with rank 1"});
  for (const auto& handle : handles) EXPECT_FALSE(handle->done());
  Drop();
  EXPECT_TRUE(lane_.idle());
  EXPECT_EQ(in_flight_.load(), 0u);
}

// Reduces random tensors twice, so that residuals count. Each has its own priority, and thus batch.
std::vector<std::vector<float>> ReduceRandomTensors(testing::RankContext& self, bool overlaps) {
  std::mt19937 random(static_cast<unsigned>(self.rank()));
  std::vector<std::vector<float>> tensors(Executor::kMaxStartedBatches + 4);
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    tensors[i].resize(i % 4 == 0 ? 150'000 : 1 + 1000 * i);
    for (float& value : tensors[i]) value = std::uniform_real_distribution<float>(-1, 1)(random);
  }
  for (int round = 0; round < 2; ++round) {
    std::vector<std::shared_ptr<Handle>> handles;
    for (int i = 0; std::vector<float> & tensor : tensors) {
      Request request{.name = fmt::format("{} {}", overlaps, ++i),
                      .params = {.priority = -i, .shape = {std::ssize(tensor)}}};
      if (i % 6 < 3) request.params.compression = {.codec = Codec::kInt8, .feedback = true};
      const auto bytes = std::as_writable_bytes(std::span(tensor));
      handles.push_back(self.Submit(std::move(request), bytes, bytes, /*will_wait=*/true));
      if (overlaps) continue;
      EXPECT_OK(self.Wait(handles.back()));
    }
    for (const auto& handle : handles) EXPECT_OK(self.Wait(handle));
  }
  return tensors;
}

TEST(OverlappingBatchesOfEngines, GiveTheSameBitsAsOneBatchAtATime) {
  for (const std::vector<int>& hosts : {std::vector{1, 1, 1, 1, 1}, std::vector{2, 1, 2}}) {
    testing::RunRanks({.size = 5, .hosts = hosts}, [](testing::RankContext& self) {
      const auto expected = ReduceRandomTensors(self, /*overlaps=*/false);
      EXPECT_TRUE(ReduceRandomTensors(self, /*overlaps=*/true) == expected);
    });
  }
}

}  // namespace
}  // namespace hora
