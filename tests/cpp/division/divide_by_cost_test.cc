#include "hora/division/divide_by_cost.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <numeric>

#include "support/random.h"

namespace hora {
namespace {

using Lengths = std::vector<std::int64_t>;
using Counts = std::vector<std::size_t>;
constexpr double kInfinity = std::numeric_limits<double>::infinity();

Counts Indices(std::size_t count) {
  Counts indices(count);
  std::iota(indices.begin(), indices.end(), std::size_t{0});
  return indices;
}

Counts RowsByRank(const Lengths& lengths, const std::vector<double>& shares) {
  const Division division = DivideByCost(lengths, shares, std::nullopt).value();
  Counts rows(shares.size());
  for (const auto& piece : division.pieces)
    rows[static_cast<std::size_t>(piece.rank)] += piece.rows;
  return rows;
}

// Tries every way to cut descending lengths into consecutive pieces of ranks with descending
// shares. The first of the ranks has already spent `spent` on `used` pieces.
double LeastMaximum(std::span<const std::int64_t> lengths, std::span<const double> shares,
                    int max_pieces, int used = 0, double spent = 0) {
  if (shares.empty()) return lengths.empty() ? 0 : kInfinity;
  double least = kInfinity;
  if (used > 0) {
    least = std::max(spent / shares[0], LeastMaximum(lengths, shares.subspan(1), max_pieces));
  }
  for (std::size_t rows = 1; rows <= lengths.size() && used < max_pieces; ++rows) {
    least = std::min(least, LeastMaximum(lengths.subspan(rows), shares, max_pieces, used + 1,
                                         spent + PieceCost(rows, lengths[0])));
  }
  return least;
}

// Checks the structure of the division, and returns its largest cost per share.
double CheckedMaximum(const Lengths& lengths, const std::vector<double>& shares,
                      std::optional<int> max_pieces) {
  const Division division = DivideByCost(lengths, shares, max_pieces).value();
  EXPECT_TRUE(std::ranges::is_permutation(division.order, Indices(lengths.size())));
  EXPECT_TRUE(std::ranges::is_sorted(division.pieces, {}, &Division::Piece::rank));
  std::vector<double> costs(shares.size());
  std::vector<int> pieces(shares.size());
  std::size_t at = 0;
  for (const auto& [signed_rank, rows] : division.pieces) {
    const auto rank = static_cast<std::size_t>(signed_rank);
    EXPECT_GT(rows, 0u);
    const std::int64_t longest = lengths[division.order.at(at)];
    for (std::size_t row = 0; row < rows; ++row)
      EXPECT_LE(lengths[division.order.at(at++)], longest);
    costs[rank] += PieceCost(rows, longest) / shares[rank];
    ++pieces[rank];
  }
  EXPECT_EQ(at, lengths.size());
  EXPECT_GE(std::ranges::min(pieces), 1);
  EXPECT_LE(std::ranges::max(pieces), max_pieces.value_or(1000));
  return std::ranges::max(costs);
}

TEST(DivideByCostTest, MatchesBruteForce) {
  for (std::uint64_t seed = 0; seed < 1500; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    Random random(seed);
    std::vector<double> shares(1 + random() % 4, 1.0);
    for (double& share : shares) share += static_cast<double>(seed % 2 * (random() % 8));
    Lengths lengths(shares.size() + random() % 7);
    for (auto& length : lengths) length = static_cast<std::int64_t>(random() % 12 << random() % 7);
    std::optional<int> max_pieces;
    if (seed % 3 != 0) max_pieces = 1 + static_cast<int>(random() % 3);

    const double maximum = CheckedMaximum(lengths, shares, max_pieces);
    std::ranges::sort(lengths, std::greater<>());
    std::ranges::sort(shares, std::greater<>());
    ASSERT_NEAR(maximum, LeastMaximum(lengths, shares, max_pieces.value_or(100)), 0.5);
  }
}

TEST(DivideByCostTest, EqualRowsAndSharesGiveContiguousParts) {
  for (const std::int64_t length : {0, 1, 77, 1 << 20}) {
    for (std::size_t ranks = 1; ranks <= 9; ++ranks) {
      for (std::size_t rows = 0; rows <= 40; ++rows) {
        SCOPED_TRACE(testing::Message() << rows << " rows of " << length << " on " << ranks);
        const Division division =
            DivideByCost(Lengths(rows, length), std::vector(ranks, 0.1), std::nullopt).value();
        ASSERT_EQ(division.order, Indices(rows));
        ASSERT_EQ(division.pieces.size(), std::min(rows, ranks));
        for (std::size_t rank = 0; rank < division.pieces.size(); ++rank) {
          ASSERT_EQ(division.pieces[rank].rank, static_cast<int>(rank));
          ASSERT_EQ(division.pieces[rank].rows, rows / ranks + (rank < rows % ranks ? 1 : 0));
        }
      }
    }
  }
}

TEST(DivideByCostTest, EqualRowsStayInOrderWithUnequalShares) {
  const Lengths lengths(30, 512);
  const std::vector<double> shares = {1, 3, 2};
  EXPECT_EQ(RowsByRank(lengths, shares), (Counts{5, 15, 10}));
  EXPECT_EQ(DivideByCost(lengths, shares, 1)->order, Indices(30));
}

TEST(DivideByCostTest, OneLongRowLeavesTheOtherRanksBalanced) {
  Lengths lengths(13, 10);
  lengths[5] = 4000;
  EXPECT_EQ(RowsByRank(lengths, {1, 1, 1, 1}), (Counts{1, 4, 4, 4}));
}

TEST(DivideByCostTest, OneTinyShareLeavesTheOtherRanksBalanced) {
  EXPECT_EQ(RowsByRank(Lengths(13, 10), {1e300, 1e-300, 1e300}), (Counts{6, 1, 6}));
}

TEST(DivideByCostTest, FewRowsGoToTheLargestShares) {
  EXPECT_EQ(RowsByRank({5, 9}, {1, 3, 1, 2}), (Counts{0, 1, 0, 1}));
}

TEST(DivideByCostTest, ShortRowsGetOnePiecePerRank) {
  const std::vector<double> shares = {1, 1};
  EXPECT_EQ(DivideByCost(Lengths{9, 4, 12, 7, 6, 15, 8, 5}, shares, 8)->pieces.size(), 2u);
}

TEST(DivideByCostTest, RejectsInvalidArguments) {
  const auto message = [](const Lengths& lengths, const std::vector<double>& shares, int pieces) {
    const Result<Division> division = DivideByCost(lengths, shares, pieces);
    return division ? "" : division.error().message();
  };
  EXPECT_EQ(message({1}, {}, 1), "shares is empty; pass one share per rank");
  EXPECT_EQ(message({1}, {1, 0}, 1), "the share of rank 1 is 0; it must be positive and finite");
  EXPECT_EQ(message({1}, {kInfinity}, 1),
            "the share of rank 0 is inf; it must be positive and finite");
  EXPECT_EQ(message({1, -2}, {1}, 1), "row 1 has the negative length -2");
  EXPECT_EQ(message({1}, {1}, 0), "pieces is 0; it must be at least 1");
}

}  // namespace
}  // namespace hora
