#include "hora/engine/lanes/p2p_lane.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::RankContext;
using testing::RunRanks;

using Handles = std::vector<std::shared_ptr<Handle>>;

std::shared_ptr<Handle> SendTo(RankContext& self, int to, std::vector<float>& values, int tag = 0) {
  auto handle = std::make_shared<Handle>("send");
  const Status status = self.set().Send(to, tag, std::as_bytes(std::span(values)), handle);
  if (!status.ok()) handle->Complete(status);
  return handle;
}

std::shared_ptr<Handle> ReceiveFrom(RankContext& self, int from, std::vector<float>& values,
                                    int tag = 0) {
  auto handle = std::make_shared<Handle>("receive");
  const Status status =
      self.set().Receive(from, tag, std::as_writable_bytes(std::span(values)), handle);
  if (!status.ok()) handle->Complete(status);
  return handle;
}

// Three ranks on one, two and three hosts.
class PointToPoint : public ::testing::TestWithParam<std::vector<int>> {
 protected:
  void Run(const std::function<void(RankContext&)>& body) const {
    RunRanks({.size = 3, .config = {}, .hosts = GetParam()}, body);
  }
};

std::string NameOfHosts(const ::testing::TestParamInfo<std::vector<int>>& tested) {
  return "On" + std::to_string(std::max<std::size_t>(tested.param.size(), 1));
}

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Hosts, PointToPoint, ::testing::Values(std::vector{2, 1}), NameOfHosts);
INSTANTIATE_TEST_SUITE_P(OtherHosts, PointToPoint,
                         ::testing::Values(std::vector<int>{}, std::vector{1, 1, 1}), NameOfHosts);

// CTest label: tsan-ci
TEST_P(PointToPoint, RingExchangeRunsAlongsideACollective) {
  Run([](RankContext& self) {
    const int next = (self.rank() + 1) % 3, before = (self.rank() + 2) % 3;
    for (const std::size_t count : {1u, 500'000u}) {
      std::vector<float> sum(count, 1.0f), sent(count, static_cast<float>(self.rank()));
      std::vector<float> got(count);
      const Handles open{self.Allreduce("x", sum), ReceiveFrom(self, before, got),
                         SendTo(self, next, sent)};
      for (const auto& handle : open) {
        ASSERT_OK(self.Wait(handle)) << handle->status().ToString();
      }
      EXPECT_EQ(open[1]->outcome().source, before);
      EXPECT_EQ(got, std::vector<float>(count, static_cast<float>(before)));
      EXPECT_EQ(sum[count - 1], 3.0f);
    }
  });
}

// The receiver has posted its receive but does not call Wait.
// CTest label: tsan-ci
TEST_P(PointToPoint, ReceiveCompletesWithoutAWaiter) {
  Run([](RankContext& self) {
    std::vector<float> values(300'000, 7.0f);
    if (self.rank() == 0) {
      ASSERT_OK(self.Wait(SendTo(self, 2, values)));
    } else if (self.rank() == 2) {
      std::vector<float> got(values.size());
      const auto handle = ReceiveFrom(self, Mailbox::kAnyRank, got);
      while (!handle->done()) YieldCore();
      EXPECT_EQ(handle->outcome().source, 0);
      EXPECT_EQ(got, values);
    }
    ASSERT_OK(self.Wait(self.Barrier("all")));
  });
}

// CTest label: tsan-ci
TEST_P(PointToPoint, ReceiveFailsWhenThePeerShutsDown) {
  Run([](RankContext& self) {
    std::vector<float> value(1);
    if (self.rank() == 1) return;
    const auto handle = ReceiveFrom(self, 1, value, 3);
    EXPECT_EQ(self.Wait(handle).code(), StatusCode::kShutDown);
    EXPECT_NE(handle->status().message().find("rank 1 has "), std::string::npos)
        << handle->status().message();
  });
}

TEST(P2pLane, RejectsInvalidPeers) {
  RunRanks(2, [](RankContext& self) {
    std::vector<float> value(1);
    for (const int peer : {2, -2}) {
      const auto handle = SendTo(self, peer, value);
      EXPECT_EQ(handle->status().code(), StatusCode::kInvalidArgument);
    }
    EXPECT_EQ(SendTo(self, 2, value)->status().message(),
              "rank " + std::to_string(self.rank()) +
                  " cannot send to or receive from rank 2: the peer must be a rank from 0 to 1");
  });
}

}  // namespace
}  // namespace hora
