// Collects the reports of all ranks of a job, from inside a rank or from another process.
//
// All functions are thread-safe and block until their timeout, and then for a reply that a rank is
// already preparing, 10 s at most. Neither a transport callback nor a ReportSource may call them.
#pragma once

#include <chrono>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/membership/reporting/report_message.h"

namespace hora {

struct CollectOptions {
  Duration timeout = std::chrono::seconds(2);
  bool with_stacks = false;
};

// Returns one entry per rank, ordered by global rank. `socket_names` belong to the ranks of one job
// on this host; the first of them that responds does the work. If none does, returns only their
// entries, in the same order and with the rank -1. Fails with kMismatch if the job runs an
// incompatible version of hora.
Result<std::vector<CollectedReport>> CollectReports(const std::vector<std::string>& socket_names,
                                                    const CollectOptions& options);

// The same for the largest job of this process. Fails with kNotInitialized if there is none, and
// with kTimeout if no rank of this host responds.
Result<std::vector<CollectedReport>> CollectReports(const CollectOptions& options);

// Stores `value` for the time `ttl` at the global rank `rank`, unless `value` is empty or that rank
// has an unexpired value for `key`. Returns the stored value, or "" if there is none. Ranks use it
// to elect the one that prints a message. Fails like CollectReports, also if `rank` does not
// answer.
Result<std::string> SetDefaultAt(int rank, std::string key, std::string value, Duration ttl,
                                 Duration timeout);

}  // namespace hora
