#include "hora/shm/fast_agreement.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

using enum FastAgreement::Outcome;

class FastAgreementTest : public ::testing::Test {
 protected:
  std::atomic<std::uint64_t> word_{0};
  FastAgreement ranks_{word_, 3};
};

TEST_F(FastAgreementTest, AgreesOnceAllRanksHaveJoinedWithOneSlot) {
  constexpr int kSlot = FastAgreement::kMaxSlots - 1;
  EXPECT_EQ(ranks_.Join(1, kSlot), kOpen);
  EXPECT_EQ(ranks_.Join(1, kSlot), kOpen);
  EXPECT_EQ(ranks_.Poll(1), kOpen);
  EXPECT_EQ(ranks_.Join(1, kSlot), kAgreed);
  EXPECT_EQ(ranks_.Close(1), kAgreed);
  // A slow rank learns the outcome even after a fast one has moved on.
  EXPECT_EQ(ranks_.Join(2, 0), kOpen);
  EXPECT_EQ(ranks_.Poll(1), kAgreed);
  EXPECT_EQ(ranks_.Close(1), kAgreed);
  EXPECT_EQ(ranks_.Poll(2), kOpen);
}

TEST_F(FastAgreementTest, NamesTheLastRankUntilTheNextRound) {
  EXPECT_EQ(ranks_.Join(1, 7, /*rank=*/2), kOpen);
  EXPECT_EQ(ranks_.Join(1, 7, /*rank=*/0), kOpen);
  EXPECT_EQ(ranks_.Join(1, 7, /*rank=*/1), kAgreed);
  EXPECT_EQ(ranks_.LastRankOf(1), 1);
  EXPECT_EQ(ranks_.Join(2, 7, /*rank=*/2), kOpen);
  EXPECT_EQ(ranks_.LastRankOf(1), -1);
}

TEST_F(FastAgreementTest, DifferentSlotClosesTheRound) {
  EXPECT_EQ(ranks_.Join(5, 0), kOpen);
  EXPECT_EQ(ranks_.Join(5, 1), kClosed);
  EXPECT_EQ(ranks_.Join(5, 0), kClosed);
  EXPECT_EQ(ranks_.Poll(5), kClosed);
  EXPECT_EQ(ranks_.Join(6, 1), kOpen);
}

TEST_F(FastAgreementTest, ClosedRoundRejectsLateRanks) {
  EXPECT_EQ(ranks_.Close(1), kClosed);
  EXPECT_EQ(ranks_.Join(1, 0), kClosed);
  EXPECT_EQ(ranks_.Join(2, 4), kOpen);
  EXPECT_EQ(ranks_.Join(2, 4), kOpen);
  EXPECT_EQ(ranks_.Close(2), kClosed);
  EXPECT_EQ(ranks_.Join(2, 4), kClosed);
}

TEST_F(FastAgreementTest, RoundNumbersWrapAround) {
  for (std::uint64_t round = 1; round < std::uint64_t{1} << 38; round += std::uint64_t{1} << 32) {
    ASSERT_EQ(ranks_.Join(round, 9), kOpen);
    ASSERT_EQ(ranks_.Join(round, 9), kOpen);
    ASSERT_EQ(ranks_.Poll(round), kOpen);
    ASSERT_EQ(ranks_.Join(round, 9), kAgreed);
  }
}

}  // namespace
}  // namespace hora
