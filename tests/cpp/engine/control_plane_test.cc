#include "hora/engine/control_plane.h"

#include <gtest/gtest.h>

#include <deque>

#include "hora/base/check.h"
#include "hora/wire/serialization.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using Frame = std::vector<std::byte>;

// The frames received and sent on one edge.
struct Wire {
  std::deque<Frame> arrived;
  std::vector<Frame> sent;
  bool is_full = false;
};

class FakeLink final : public Link {
 public:
  explicit FakeLink(Wire& wire) : wire_(wire) {}

  Status Send(std::span<const std::byte> frame, bool) override {
    wire_.sent.emplace_back(frame.begin(), frame.end());
    return Status::Ok();
  }
  bool Flush() override { return !wire_.is_full; }
  bool Receive(Frame& frame) override {
    if (wire_.arrived.empty()) return false;
    frame = std::move(wire_.arrived.front());
    wire_.arrived.pop_front();
    return true;
  }
  bool NeedsAttention() const override { return !wire_.arrived.empty(); }
  const Status& status() const override { return status_; }

 private:
  Wire& wire_;
  Status status_;
};

// Group rank 1 of three, with parent 0 and child 2. The global ranks are 10, 11 and 12.
class ControlPlaneTest : public ::testing::Test {
 protected:
  static std::vector<ControlPlane::Edge> EdgesOver(Wire& parent, Wire& child) {
    std::vector<ControlPlane::Edge> edges;
    edges.push_back({0, std::make_unique<FakeLink>(parent), false});
    edges.push_back({2, std::make_unique<FakeLink>(child), true});
    return edges;
  }

  Wire parent_, child_;
  ControlPlane plane_{EdgesOver(parent_, child_), RankMap({10, 11, 12})};
  Negotiator negotiator_{NegotiatorOptions{.position = TreePosition::Of(1, 3, 1)}};
};

TEST_F(ControlPlaneTest, SendsEachMessageToItsNeighbor) {
  const std::vector<NegotiatorActions::Outgoing> outgoing{{2, StallProbe{"x", 1}, true}};
  EXPECT_OK(plane_.Send(outgoing));
  EXPECT_TRUE(parent_.sent.empty());
  ASSERT_EQ(child_.sent.size(), 1u);
  EXPECT_TRUE(Decode(child_.sent[0]));
  const std::vector<NegotiatorActions::Outgoing> to_non_neighbor{{5, StallProbe{"x", 1}, true}};
  EXPECT_THROW(static_cast<void>(plane_.Send(to_non_neighbor)), InvariantError);
}

TEST_F(ControlPlaneTest, InvalidMessageNamesItsSender) {
  child_.arrived.push_back(Frame(7));
  EXPECT_TRUE(plane_.NeedsAttention());
  const Status status = plane_.Receive(negotiator_, TimePoint());
  EXPECT_EQ(status.code(), StatusCode::kInternal);
  EXPECT_TRUE(status.message().starts_with("rank 12 sent an invalid control message"))
      << status.message();
}

TEST_F(ControlPlaneTest, FlushToChildrenIgnoresABlockedParent) {
  parent_.is_full = true;
  EXPECT_FALSE(plane_.Flush());
  EXPECT_TRUE(plane_.FlushToChildren());
  EXPECT_TRUE(plane_.BlockedChildren().empty());
  child_.is_full = true;
  EXPECT_FALSE(plane_.FlushToChildren());
  EXPECT_EQ(plane_.BlockedChildren(), RankSet::Of(12));
}

}  // namespace
}  // namespace hora
