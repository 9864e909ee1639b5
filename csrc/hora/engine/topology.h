// The position of a rank in the job.
#pragma once

#include "hora/tensor/host_layout.h"

namespace hora {

// "Local" refers to the ranks on this host, and "cross" to the ranks with the same local rank.
struct Topology {
  int rank = 0;
  int size = 1;
  int local_rank = 0;
  int local_size = 1;
  int cross_rank = 0;
  int cross_size = 1;
};

inline Topology TopologyOf(int rank, const HostLayout& layout) {
  const int host = layout.host_of(rank);
  return {.rank = rank,
          .size = layout.size(),
          .local_rank = layout.local_of(rank),
          .local_size = layout.size_of(host),
          .cross_rank = host,
          .cross_size = layout.hosts()};
}

}  // namespace hora
