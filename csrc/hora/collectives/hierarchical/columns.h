// The assignment of ranks to the columns of a hierarchical collective.
#pragma once

#include <algorithm>
#include <vector>

#include "hora/tensor/host_layout.h"

namespace hora {

// A column has one rank on every host, and transfers its part of a collective between the hosts. On
// a host with n ranks, local rank k % n belongs to column k. A rank of a small host can therefore
// belong to several columns, and a rank of a large host to none.

// Bounds the threads and connections of a rank on a nearly empty host.
inline constexpr int kMaxColumnsPerRank = 8;

// Returns the number of columns. It is a multiple of the smallest host's rank count, so that the
// ranks of that host, which have the most work, share it equally.
inline int ColumnCount(const HostLayout& layout) {
  int largest = 0;
  for (int host = 0; host < layout.hosts(); ++host) {
    largest = std::max(largest, layout.size_of(host));
  }
  return layout.columns() * std::min(largest / layout.columns(), kMaxColumnsPerRank);
}

// Returns the ranks of a column, by host.
inline std::vector<int> RanksOfColumn(const HostLayout& layout, int column) {
  std::vector<int> ranks;
  for (int host = 0; host < layout.hosts(); ++host) {
    ranks.push_back(layout.first_of(host) + column % layout.size_of(host));
  }
  return ranks;
}

// Returns those of the first `count` columns to which a local rank belongs, in ascending order.
inline std::vector<int> ColumnsOfLocalRank(int local, int local_size, int count) {
  std::vector<int> columns;
  for (int column = local; column < count; column += local_size) columns.push_back(column);
  return columns;
}

// Returns all columns to which a rank belongs, in ascending order.
inline std::vector<int> ColumnsOfRank(const HostLayout& layout, int rank) {
  return ColumnsOfLocalRank(layout.local_of(rank), layout.size_of(layout.host_of(rank)),
                            ColumnCount(layout));
}

}  // namespace hora
