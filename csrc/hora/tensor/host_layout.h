// The assignment of a group's ranks to hosts.
#pragma once

#include <algorithm>
#include <numeric>
#include <utility>
#include <vector>

namespace hora {

// Ranks are numbered consecutively, host by host. There is at least one host, and every host has at
// least one rank. A value type.
class HostLayout {
 public:
  HostLayout() : HostLayout({1}) {}
  explicit HostLayout(std::vector<int> sizes) : sizes_(std::move(sizes)) {}

  int hosts() const { return static_cast<int>(sizes_.size()); }
  int size() const { return std::accumulate(sizes_.begin(), sizes_.end(), 0); }
  int size_of(int host) const { return sizes_[static_cast<std::size_t>(host)]; }
  // Returns the first rank of a host, which is the host's leader.
  int first_of(int host) const { return std::accumulate(sizes_.begin(), sizes_.begin() + host, 0); }
  int host_of(int rank) const {
    int host = 0;
    for (; rank >= size_of(host); ++host) rank -= size_of(host);
    return host;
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
  int columns() const { return *std::min_element(sizes_.begin(), sizes_.end()); }

  friend bool operator==(const HostLayout&, const HostLayout&) = default;

 private:
  std::vector<int> sizes_;  // by host
};

}  // namespace hora
