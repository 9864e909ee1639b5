#include "hora/negotiation/arrival_order.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(ArrivalOrder, NamesTheRankOfTheLatestReport) {
  ArrivalOrder order(/*rank=*/4, /*contributors=*/3);
  order.AddOwn(0);
  order.EndRound();
  order.AddChild(2, {.rank = 9});
  order.AddChild(1, {.rank = 6});
  EXPECT_EQ(order.Last().rank, 6);
}

TEST(ArrivalOrder, OwnSubmissionFollowsTheMessagesOfItsRound) {
  ArrivalOrder order(/*rank=*/4, /*contributors=*/2);
  order.AddOwn(0);
  order.AddChild(1, {.rank = 6});
  EXPECT_EQ(order.Last().rank, 4);
}

TEST(ArrivalOrder, ShortestDirectCallOutweighsTheOrderOfReports) {
  ArrivalOrder order(/*rank=*/4, /*contributors=*/3);
  order.AddChild(1, {.rank = 6, .call_us = 200});
  order.AddChild(2, {.rank = 9, .call_us = LastArrival::kUnfinished});
  order.AddOwn(3000);
  EXPECT_EQ(order.Last(), (LastArrival{.rank = 6, .call_us = 200}));
}

}  // namespace
}  // namespace hora
