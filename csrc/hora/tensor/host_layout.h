// The assignment of a group's ranks to hosts.
#pragma once

#include <algorithm>
#include <numeric>
#include <vector>

namespace hora {

// Ranks are numbered consecutively, host by host. There is at least one host, and every host has at
// least one rank. A value type.
class HostLayout {
 public:
  HostLayout() : HostLayout({1}) {}
  explicit HostLayout(const std::vector<int>& sizes) : firsts_(sizes.size() + 1) {
    std::partial_sum(sizes.begin(), sizes.end(), firsts_.begin() + 1);
    columns_ = sizes.empty() ? 0 : std::ranges::min(sizes);
  }

  int hosts() const { return static_cast<int>(firsts_.size()) - 1; }
  int size() const { return firsts_.back(); }
  int size_of(int host) const { return first_of(host + 1) - first_of(host); }
  // Returns the first rank of a host, which is the host's leader.
  int first_of(int host) const { return firsts_[static_cast<std::size_t>(host)]; }
  int host_of(int rank) const {
    return static_cast<int>(std::ranges::upper_bound(firsts_, rank) - firsts_.begin()) - 1;
  }
  int local_of(int rank) const { return rank - first_of(host_of(rank)); }
  std::vector<int> ranks_of(int host) const {
    std::vector<int> ranks(static_cast<std::size_t>(size_of(host)));
    std::iota(ranks.begin(), ranks.end(), first_of(host));
    return ranks;
  }
  // Returns a column: the rank with this local rank on every host. Requires local < columns().
  std::vector<int> column_of(int local) const {
    std::vector<int> column;
    for (int host = 0; host < hosts(); ++host) column.push_back(first_of(host) + local);
    return column;
  }
  // Returns the smallest host's rank count. Each column can transfer between hosts in parallel.
  int columns() const { return columns_; }

  friend bool operator==(const HostLayout&, const HostLayout&) = default;

 private:
  std::vector<int> firsts_;  // the first rank of each host, followed by the number of ranks
  int columns_ = 0;
};

}  // namespace hora
