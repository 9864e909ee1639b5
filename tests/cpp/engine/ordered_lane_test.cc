#include "hora/engine/ordered_lane.h"

#include <gtest/gtest.h>

#include <array>

#include "collectives/operands.h"
#include "collectives/shm_group.h"
#include "hora/collectives/shm/shm_backend.h"
#include "hora/shm/board.h"
#include "simulated_device/simulated_device.h"

namespace hora {
namespace {

// The lane of rank 0, mostly alone, which has a GPU and stages it through the host's memory.
class OrderedLaneTest : public ::testing::Test {
 protected:
  OrderedLaneTest() { Make(1); }

  void Make(int size) {
    board_ = Board::Create({.size = size, .window_bytes = 1024}).value();
    auto host = std::make_unique<ShmBackend>(board_, ShmLaneOptions{.lane = Lane::kOrdered});
    auto device = std::make_unique<DeviceLane>(*host, rank_device_,
                                               DeviceLaneOptions{.layout = HostLayout({size}),
                                                                 .name = "set",
                                                                 .config = {.backend = "staged"},
                                                                 .timeout = kPatience});
    lane_.emplace(std::move(host), std::move(device), rank_device_);
  }

  // Alone, the sum is what the values were.
  CollectiveCall Sum(Device device = {}) {
    const ByteStream values({std::as_writable_bytes(std::span(values_))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), board_->size(), values, values);
    call.params.device = device;
    if (device.type == DeviceType::kCuda) {
      call.stream = streams_[static_cast<std::size_t>(device.index)].get();
    }
    return call;
  }
  OrderedLane::Outcome Run(CollectiveCall call) {
    const std::unique_lock lock = lane_->Lock();
    return lane_->Run(call);
  }
  static void ExpectRefusal(const OrderedLane::Outcome& outcome, std::string_view part) {
    EXPECT_TRUE(outcome.is_refused);
    EXPECT_EQ(outcome.status.code(), StatusCode::kInvalidArgument);
    EXPECT_NE(outcome.status.message().find(part), std::string::npos) << outcome.status.message();
  }

  static constexpr Duration kPatience = std::chrono::seconds(20);
  static constexpr Device kFirstGpu{DeviceType::kCuda, 0};

  std::vector<float> values_{1.0f, 2.0f, 3.0f};  // the devices work on them to their end
  std::shared_ptr<Board> board_;
  const std::shared_ptr<SimulatedDevice> gpus_ = std::make_shared<SimulatedDevice>(2);
  const std::array<OwnedStream, 2> streams_{
      OwnedStream::Create(gpus_, 0, /*urgent=*/false).value(),
      OwnedStream::Create(gpus_, 1, /*urgent=*/false).value()};
  const std::shared_ptr<DeviceContext> rank_device_ =
      std::make_shared<DeviceContext>(0, 0, 0, [this] { return gpus_; });
  std::optional<OrderedLane> lane_;
};

TEST_F(OrderedLaneTest, HostMemoryNeedsNoGpu) {
  const OrderedLane::Outcome outcome = Run(Sum());
  EXPECT_TRUE(outcome.status.ok()) << outcome.status.ToString();
  EXPECT_EQ(values_, (std::vector<float>{1.0f, 2.0f, 3.0f}));
  EXPECT_FALSE(rank_device_->index());
  EXPECT_FALSE(lane_->device().is_open());
}

TEST_F(OrderedLaneTest, TheFirstCallOnAGpuOpensIt) {
  const OrderedLane::Outcome outcome = Run(Sum(kFirstGpu));
  EXPECT_TRUE(outcome.status.ok()) << outcome.status.ToString();
  EXPECT_EQ(rank_device_->index(), 0);
  EXPECT_TRUE(lane_->device().is_open());
}

TEST_F(OrderedLaneTest, ASecondGpuIsRefusedAndTheLaneGoesOn) {
  ASSERT_TRUE(rank_device_->Choose(1).ok());
  ExpectRefusal(Run(Sum(kFirstGpu)), "rank 0 works on cuda:1");
  EXPECT_TRUE(Run(Sum({DeviceType::kCuda, 1})).status.ok());
}

TEST_F(OrderedLaneTest, ACaptureIsRefusedFirstForWhatIsMissingThenForTheHostsMemory) {
  const auto capture = [&] {
    CollectiveCall call = Sum(kFirstGpu);
    const DeviceStream stream = call.stream;
    gpus_->BeginCapture(stream);
    OrderedLane::Outcome outcome = Run(std::move(call));
    EXPECT_TRUE(gpus_->EndCapture(stream)) << "the capture stays valid";
    return outcome;
  };
  ExpectRefusal(capture(), "run it once before the capture");
  EXPECT_TRUE(Run(Sum(kFirstGpu)).status.ok());
  ExpectRefusal(capture(), "it goes through the host's memory");
}

TEST_F(OrderedLaneTest, ALostGroupIsNoRefusal) {
  Make(2);
  board_->Abort(1, Status(StatusCode::kPeerFailed, "rank 1 died"));
  for (const Device& device : {Device{}, kFirstGpu}) {
    const OrderedLane::Outcome outcome = Run(Sum(device));
    EXPECT_FALSE(outcome.is_refused);
    EXPECT_EQ(outcome.status.code(), StatusCode::kPeerFailed) << outcome.status.ToString();
  }
}

TEST_F(OrderedLaneTest, OneThreadHasTheLane) {
  const std::unique_lock mine = lane_->Lock();
  std::jthread([&] { EXPECT_FALSE(lane_->TryLock().owns_lock()); }).join();
}

}  // namespace
}  // namespace hora
