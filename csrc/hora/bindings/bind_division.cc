// Bindings for the division of a batch by cost.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "hora/bindings/bind.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/division/divide_by_cost.h"

namespace hora::bindings {

void BindDivision(pybind11::module_& module) {
  module.def("piece_cost", &PieceCost, pybind11::arg("rows"), pybind11::arg("length"));
  module.def(
      "divide_by_cost",
      [](const std::vector<std::int64_t>& lengths, const std::vector<double>& shares,
         std::optional<int> max_pieces) {
        Division division = ValueOrRaise(DivideByCost(lengths, shares, max_pieces));
        std::vector<std::pair<int, std::size_t>> pieces;
        for (const auto& [rank, rows] : division.pieces) pieces.emplace_back(rank, rows);
        return std::pair(std::move(division.order), std::move(pieces));
      },
      pybind11::arg("lengths"), pybind11::arg("shares"), pybind11::arg("pieces"));
}

}  // namespace hora::bindings
