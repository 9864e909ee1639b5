// Divides the rows of a padded batch among the ranks by their cost.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/result.h"

namespace hora {

struct Division {
  // Rows that one rank computes in one call of the model, padded to the longest of them.
  struct Piece {
    int rank = 0;
    std::size_t rows = 0;
  };

  std::vector<std::size_t> order;  // the indices of the rows, in the order of `pieces`
  std::vector<Piece> pieces;       // ordered by rank; none is empty
};

// Returns the estimated cost of `rows` rows that are padded to `length`, in an arbitrary unit.
double PieceCost(std::size_t rows, std::int64_t length);

// Sorts the rows by descending length and gives each rank one run of them, the first run to the
// largest share. Each run is cut into the cheapest pieces, at most `max_pieces`. The runs minimize
// the maximum of a rank's cost divided by its share.
//
// Every rank gets a row, or else the largest shares get one each. Rows of one length stay in the
// batch's order. The result is the same on all processors. Fails with kInvalidArgument.
Result<Division> DivideByCost(std::span<const std::int64_t> lengths, std::span<const double> shares,
                              std::optional<int> max_pieces);

}  // namespace hora
