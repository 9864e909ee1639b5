// The result of negotiating one operation, identical on all ranks.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/wire/request.h"

namespace hora {

// Holds everything that execution needs, so the fusion plan and the choice of backend are pure
// functions of responses. If `error` is set, nothing runs and the handle fails on every rank.
struct Response {
  std::string name;
  OpParams params;
  // Request::first_dims, indexed by rank * tensor_count + tensor. Empty unless all ranks have them.
  std::vector<std::int64_t> first_dims;
  // Ranks that have joined and did not submit the operation. They contribute nothing to an
  // allreduce; any other kind of operation fails, and they ignore that error. A pending request of
  // this name on such a rank came too late and belongs to the next response.
  RankSet absent;
  Status error;
  LaunchNeeds needs{};  // the union over the ranks that have submitted the operation

  friend bool operator==(const Response&, const Response&) = default;
};

// Responses are immutable, so the cache, the fusion plan and the executor share one object. A
// repeated operation does not copy its name and shape.
using SharedResponse = std::shared_ptr<const Response>;

}  // namespace hora
