// The position of a rank in the job.
#pragma once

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

}  // namespace hora
