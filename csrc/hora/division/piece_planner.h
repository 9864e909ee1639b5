// Cuts the rows of one rank into the pieces with the least total cost.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

namespace hora {

// A piece costs `fixed_cost`, plus the cost of its first row for each of its rows. The costs of the
// rows must descend. A call takes linear time, or that much per piece if `max_pieces` is set.
// The object only keeps its buffers between calls. Not thread-safe.
class PiecePlanner {
 public:
  PiecePlanner(double fixed_cost, std::optional<int> max_pieces)
      : fixed_cost_(fixed_cost), max_pieces_(max_pieces) {}

  // Returns the largest number of leading rows whose pieces cost at most `budget`.
  std::size_t Fit(std::span<const double> costs, double budget);
  // Returns the number of rows in each piece.
  std::vector<std::size_t> Cut(std::span<const double> costs);

 private:
  // The cheapest pieces for some leading rows.
  struct Plan {
    double cost = 0;
    std::size_t last_begin = 0;  // the first row of the last piece

    friend bool operator==(const Plan&, const Plan&) = default;
  };
  using Plans = std::vector<Plan>;  // by the number of rows

  // The cost of a plan whose last piece starts at `begin`, as a function of the number of rows.
  struct Line {
    double slope = 0;
    double intercept = 0;
    std::size_t begin = 0;

    double At(std::size_t rows) const { return intercept + slope * static_cast<double>(rows); }
  };

  // Fills `after` with the cheapest plans that add one piece to a plan of `before`. If both are the
  // same object, the plans have any number of pieces.
  void AddPiece(std::span<const double> costs, double budget, const Plans& before, Plans& after);

  const double fixed_cost_;
  const std::optional<int> max_pieces_;
  std::vector<Plans> layers_ = {Plans(1)};  // by the limit on the pieces, or one layer without it
  std::size_t last_layer_ = 0;
  std::vector<Line> envelope_;
};

}  // namespace hora
