#include "hora/division/piece_planner.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <limits>

#include "support/random.h"

namespace hora {
namespace {

constexpr double kPlannerFixedCost = 20;

// Tries every way to cut the rows.
double CheapestCut(std::span<const double> costs, int max_pieces) {
  if (costs.empty()) return 0;
  double least = std::numeric_limits<double>::infinity();
  for (std::size_t rows = 1; rows <= costs.size() && max_pieces > 0; ++rows) {
    least = std::min(least, kPlannerFixedCost + static_cast<double>(rows) * costs[0] +
                                CheapestCut(costs.subspan(rows), max_pieces - 1));
  }
  return least;
}

TEST(PiecePlannerTest, MatchesBruteForce) {
  for (const std::optional<int> max_pieces : {std::optional<int>(), {1}, {2}, {3}, {100}}) {
    PiecePlanner planner(kPlannerFixedCost, max_pieces);
    for (std::uint64_t seed = 0; seed < 300; ++seed) {
      SCOPED_TRACE(testing::Message() << "seed " << seed << ", " << max_pieces.value_or(0));
      Random random(seed);
      std::vector<double> costs(1 + random() % 11);
      for (double& cost : costs) cost = static_cast<double>((1 + random() % 9) << random() % 5);
      std::ranges::sort(costs, std::greater<>());
      const int limit = max_pieces.value_or(100);

      const std::vector<std::size_t> sizes = planner.Cut(costs);
      double total = 0;
      std::size_t begin = 0;
      for (const std::size_t rows : sizes) {
        total += kPlannerFixedCost + static_cast<double>(rows) * costs.at(begin);
        begin += rows;
      }
      ASSERT_EQ(begin, costs.size());
      ASSERT_LE(std::ssize(sizes), limit);
      ASSERT_EQ(total, CheapestCut(costs, limit));

      const std::size_t rows = 1 + random() % costs.size();
      const double budget = CheapestCut(std::span(costs).first(rows), limit);
      ASSERT_EQ(planner.Fit(costs, budget), rows);
      ASSERT_EQ(planner.Fit(costs, budget - 0.5), rows - 1);
    }
  }
}

}  // namespace
}  // namespace hora
