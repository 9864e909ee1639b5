// A rank's position in the job, and the information that it needs to connect to its peers.
#pragma once

#include <string>
#include <vector>

#include "hora/net/secure/job_key.h"

namespace hora::bootstrap {

inline constexpr int kMaxSize = 1 << 20;

// cross_rank and cross_size count the hosts that have a rank with this local_rank. If local_size or
// cross_size is 0, that size and its rank are unknown until the rendezvous.
struct RankTopology {
  int rank = 0;
  int size = 1;
  int local_rank = 0;
  int local_size = 0;
  int cross_rank = 0;
  int cross_size = 0;

  bool IsSingleHost() const { return local_size == size; }
};

// Where the ranks connect: at most one of `rendezvous` and `store` is set, and neither in a job of
// one rank.
struct Endpoint {
  std::string rendezvous;  // on one host: rank 0's abstract Unix socket, without the leading NUL
  std::string store;       // on several hosts: each "ip:port" of the store; see MakeOffer
  JobCredentials credentials;
};

struct Bootstrap {
  RankTopology topology;
  Endpoint endpoint;
  int listen_fd = -1;                   // rank 0's socket for `endpoint.rendezvous`; not owned
  std::vector<std::string> interfaces;  // see ChooseAddress
  std::string launcher;                 // "horarun", "openmpi", "mpich", "slurm", "none", ...
  int generation = 1;  // the number of groups that horarun's ranks have formed, including this one
  // Only ranks with consecutive numbers share memory, so `topology` counts each such run as a host.
  // If a host has several runs, this is the real host of each rank; otherwise it is empty.
  std::vector<int> hosts;
};

// Returns the host of each rank, given the size of each run. Run i is on `hosts[i]`, or on host i.
std::vector<int> HostsOfRanks(const std::vector<int>& sizes, const std::vector<int>& hosts = {});

// Returns the complete topology of `rank`, given the host of each rank.
RankTopology PlaceRank(int rank, const std::vector<int>& hosts);

// Returns the bootstrap of a job with one rank.
Bootstrap SingleRankBootstrap(std::string launcher);

}  // namespace hora::bootstrap
