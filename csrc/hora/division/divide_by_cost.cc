#include "hora/division/divide_by_cost.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "hora/base/format.h"
#include "hora/division/piece_planner.h"

namespace hora {
namespace {

// The constants fit the forward and backward passes of MiniLM and DistilGPT-2 on one core. They are
// integers, so that costs are exact.
constexpr double kQuadraticLength = 2048;  // the length at which both terms of a row are equal
constexpr double kFixedPositions = 36;     // the positions that cost as much as a further piece
constexpr double kFixedCost = kFixedPositions * kQuadraticLength;

constexpr double kMinShare = 1e-9;  // of the largest share; keeps the limits finite

double RowCost(std::int64_t length) {
  const auto width = static_cast<double>(std::max<std::int64_t>(length, 1));
  return width * (kQuadraticLength + width);
}

template <class T>
std::vector<std::size_t> DescendingOrder(std::span<const T> values) {
  std::vector<std::size_t> order(values.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::ranges::stable_sort(order, std::greater<>(), [&](std::size_t at) { return values[at]; });
  return order;
}

// Searches for the runs. Both inputs descend, the first share is 1, and no run is empty.
class RunSearch {
 public:
  RunSearch(std::span<const double> costs, std::span<const double> shares, PiecePlanner& planner)
      : costs_(costs), shares_(shares), planner_(planner), ends_(shares.size()) {}

  // Returns the end of each run.
  std::vector<std::size_t> Find() {
    const auto [low, high] = FindLimit();
    // Only the ranks that must do so use the higher limit, so that the last ranks keep their part.
    std::size_t too_few = 0, enough = shares_.size();
    while (enough - too_few > 1) {
      const std::size_t middle = std::midpoint(too_few, enough);
      (Fill(low, high, middle) ? enough : too_few) = middle;
    }
    Fill(low, high, enough);
    return ends_;
  }

 private:
  // Returns the least limit at which all rows fit, after a limit that is just below it.
  std::pair<double, double> FindLimit() {
    double low = 0;
    double high = std::accumulate(costs_.begin(), costs_.end(), 0.0) /
                  std::accumulate(shares_.begin(), shares_.end(), 0.0);
    while (!Fill(high, high, 0)) low = std::exchange(high, 2 * high);
    while (high - low > std::max(0.5, high * 1e-12)) {
      const double middle = (low + high) / 2;
      (Fill(middle, middle, 0) ? high : low) = middle;
    }
    return {low, high};
  }

  // Gives each rank as many rows as its limit allows, and returns whether all rows fit. A limit is
  // a cost per share. The first `high_ranks` ranks have the limit `high`, and the others `low`.
  bool Fill(double low, double high, std::size_t high_ranks) {
    // No division is below this limit. A single row may reach it, so that one very long row or one
    // very small share does not raise the limit of the other ranks.
    const double single_row_limit = std::max(
        {high, kFixedCost + costs_.front(), (kFixedCost + costs_.back()) / shares_.back()});
    std::size_t begin = 0;
    for (std::size_t at = 0; at < shares_.size(); ++at) {
      if ((kFixedCost + costs_[begin]) / shares_[at] > single_row_limit) return false;
      const std::size_t available = costs_.size() - begin - (shares_.size() - 1 - at);
      const double budget = (at < high_ranks ? high : low) * shares_[at];
      begin += std::max<std::size_t>(1, planner_.Fit(costs_.subspan(begin, available), budget));
      ends_[at] = begin;
    }
    return begin == costs_.size();
  }

  const std::span<const double> costs_;
  const std::span<const double> shares_;
  PiecePlanner& planner_;
  std::vector<std::size_t> ends_;
};

Status ValidateDivision(std::span<const std::int64_t> lengths, std::span<const double> shares,
                        std::optional<int> max_pieces) {
  constexpr StatusCode kInvalid = StatusCode::kInvalidArgument;
  if (shares.empty()) return Error(kInvalid, "shares is empty; pass one share per rank");
  for (std::size_t rank = 0; rank < shares.size(); ++rank) {
    if (std::isfinite(shares[rank]) && shares[rank] > 0) continue;
    return Error(kInvalid, "the share of rank {} is {}; it must be positive and finite", rank,
                 shares[rank]);
  }
  for (std::size_t row = 0; row < lengths.size(); ++row) {
    if (lengths[row] >= 0) continue;
    return Error(kInvalid, "row {} has the negative length {}", row, lengths[row]);
  }
  if (max_pieces && *max_pieces < 1) {
    return Error(kInvalid, "pieces is {}; it must be at least 1", *max_pieces);
  }
  return Status::Ok();
}

}  // namespace

double PieceCost(std::size_t rows, std::int64_t length) {
  return kFixedCost + static_cast<double>(rows) * RowCost(length);
}

Result<Division> DivideByCost(std::span<const std::int64_t> lengths, std::span<const double> shares,
                              std::optional<int> max_pieces) {
  if (Status status = ValidateDivision(lengths, shares, max_pieces); !status.ok()) {
    return Fail(std::move(status));
  }
  if (lengths.empty()) return Division{};
  const std::vector<std::size_t> rows = DescendingOrder(lengths);
  std::vector<std::size_t> ranks = DescendingOrder(shares);
  ranks.resize(std::min(ranks.size(), rows.size()));
  std::vector<double> costs, sorted_shares;
  for (const std::size_t row : rows) costs.push_back(RowCost(lengths[row]));
  for (const std::size_t rank : ranks) {
    sorted_shares.push_back(std::max(shares[rank] / shares[ranks[0]], kMinShare));
  }

  PiecePlanner planner(kFixedCost, max_pieces);
  const std::vector<std::size_t> ends = RunSearch(costs, sorted_shares, planner).Find();
  std::vector<std::pair<std::size_t, std::size_t>> runs(shares.size());
  for (std::size_t at = 0; at < ranks.size(); ++at) {
    runs[ranks[at]] = {at == 0 ? 0 : ends[at - 1], ends[at]};
  }

  Division division;
  for (std::size_t rank = 0; rank < runs.size(); ++rank) {
    const auto [begin, end] = runs[rank];
    for (std::size_t at = begin; at < end; ++at) division.order.push_back(rows[at]);
    for (const std::size_t size : planner.Cut(std::span(costs).subspan(begin, end - begin))) {
      division.pieces.push_back({static_cast<int>(rank), size});
    }
  }
  if (lengths[rows.front()] == lengths[rows.back()]) division.order = rows;
  return division;
}

}  // namespace hora
