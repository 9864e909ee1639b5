#include "hora/division/piece_planner.h"

#include <algorithm>
#include <limits>
#include <utility>

namespace hora {

std::size_t PiecePlanner::Fit(std::span<const double> costs, double budget) {
  last_layer_ = 0;
  if (!max_pieces_) AddPiece(costs, budget, layers_[0], layers_[0]);
  while (std::cmp_less(last_layer_, max_pieces_.value_or(0))) {
    if (++last_layer_ == layers_.size()) layers_.emplace_back();
    AddPiece(costs, budget, layers_[last_layer_ - 1], layers_[last_layer_]);
    if (layers_[last_layer_] == layers_[last_layer_ - 1]) break;  // more pieces gain nothing
  }
  return layers_[last_layer_].size() - 1;
}

std::vector<std::size_t> PiecePlanner::Cut(std::span<const double> costs) {
  std::vector<std::size_t> sizes;
  std::size_t end = Fit(costs, std::numeric_limits<double>::infinity());
  for (std::size_t layer = last_layer_; end > 0; layer -= max_pieces_ ? 1 : 0) {
    const std::size_t begin = layers_[layer][end].last_begin;
    sizes.push_back(end - begin);
    end = begin;
  }
  std::ranges::reverse(sizes);
  return sizes;
}

// This is dynamic programming with the convex hull trick. The slopes fall and the number of rows
// grows, so each line enters the lower envelope at its end and leaves it once.
void PiecePlanner::AddPiece(std::span<const double> costs, double budget, const Plans& before,
                            Plans& after) {
  after.resize(1);
  envelope_.clear();
  std::size_t best = 0;
  for (std::size_t row = 0; row < costs.size(); ++row) {
    // A cut between rows of equal cost is never better than one before them.
    if (row < before.size() && (row == 0 || costs[row] < costs[row - 1])) {
      const double intercept =
          before[row].cost + fixed_cost_ - static_cast<double>(row) * costs[row];
      while (envelope_.size() > best + 1) {
        const Line& first = envelope_[envelope_.size() - 2];
        const Line& second = envelope_.back();
        if ((second.intercept - first.intercept) * (first.slope - costs[row]) <
            (intercept - first.intercept) * (first.slope - second.slope)) {
          break;
        }
        envelope_.pop_back();
      }
      envelope_.push_back({costs[row], intercept, row});
    }
    double cost = envelope_[best].At(row + 1);
    while (best + 1 < envelope_.size() && envelope_[best + 1].At(row + 1) < cost) {
      cost = envelope_[++best].At(row + 1);
    }
    if (cost > budget) return;
    after.push_back({cost, envelope_[best].begin});
  }
}

}  // namespace hora
