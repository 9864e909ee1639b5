#include "hora/engine/lanes/in_place_planner.h"

#include <gtest/gtest.h>

#include <array>

#include "support/status_assertions.h"

namespace hora {
namespace {

// A single rank's symmetric heap with one region.
class InPlacePlannerTest : public ::testing::Test {
 protected:
  InPlacePlannerTest() { EXPECT_OK(region_->AllocateSlice()); }

  static MemberBuffers InPlace(std::byte* data, std::int64_t floats) {
    const TensorView view{.data = data, .dtype = DType::kFloat32, .shape = Shape{floats}};
    return {view, view};
  }
  std::byte* At(std::size_t offset) const { return region_->slice().data() + offset; }

  const Segment segment_ = Segment::Create(4096).value();
  const std::shared_ptr<SymmetricHeap> heap_ = std::make_shared<SymmetricHeap>(0, 0, 1);
  const std::shared_ptr<SymmetricMemory> region_ =
      heap_->Map(*RegionDirectory::Attach(segment_.fd(), 64u << 10).value(), 1, 4096).value();
  InPlacePlanner in_place_planner_{heap_};
};

TEST_F(InPlacePlannerTest, MergesAdjacentMembersAndSkipsOtherMemory) {
  std::array<float, 4> elsewhere{};
  auto* const other = reinterpret_cast<std::byte*>(elsewhere.data());
  const std::array members{InPlace(At(0), 4), InPlace(other, 4), InPlace(At(16), 2),
                           InPlace(At(64), 1)};
  const InPlacePlan& plan = in_place_planner_.Plan(members);
  ASSERT_EQ(plan.ranges.size(), 2u);
  EXPECT_EQ(plan.ranges[0].bytes, 24u);
  EXPECT_EQ(plan.ranges[1].first, region_->first_slice() + 64);
  EXPECT_EQ(plan.bytes, 28u);
  EXPECT_EQ(plan.other_inputs.size(), sizeof(elsewhere));
}

TEST_F(InPlacePlannerTest, DigestDependsOnMemberLocations) {
  const auto digest = [&](std::span<const MemberBuffers> members) {
    return in_place_planner_.Plan(members).digest;
  };
  const std::array first{InPlace(At(0), 4), InPlace(At(16), 4)};
  const std::array swapped{first[1], first[0]};
  EXPECT_NE(digest(first), 0u);
  EXPECT_EQ(digest(first), digest(first));
  EXPECT_NE(digest(first), digest(swapped));
}

TEST_F(InPlacePlannerTest, SkipsOutOfPlaceAndMisalignedMembers) {
  MemberBuffers copied = InPlace(At(0), 4);
  copied.output.data = At(64);
  const std::array members{copied, InPlace(At(2), 1)};
  const InPlacePlan& plan = in_place_planner_.Plan(members);
  EXPECT_EQ(plan.digest, 0u);
  EXPECT_TRUE(plan.ranges.empty());
}

}  // namespace
}  // namespace hora
