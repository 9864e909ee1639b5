#include "hora/tensor/rank_map.h"

#include <algorithm>

namespace hora {

RankSet RankMap::Of(const RankSet& ranks) const {
  if (is_global()) return ranks;
  RankSet global;
  for (const int rank : ranks.ranks()) global.Add(Of(rank));
  return global;
}

RankMap RankMap::Subset(const std::vector<int>& group_ranks) const {
  std::vector<int> global;
  for (const int rank : group_ranks) global.push_back(Of(rank));
  return RankMap(std::move(global));
}

int RankMap::GroupRankOf(int global_rank) const {
  if (is_global()) return global_rank;
  const auto found = std::find(global_.begin(), global_.end(), global_rank);
  return found == global_.end() ? -1 : static_cast<int>(found - global_.begin());
}

}  // namespace hora
