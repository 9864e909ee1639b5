// Small blocking collectives that the engine itself runs on a process set.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"
#include "hora/engine/process_set.h"

namespace hora {

// Returns every rank's string, indexed by group rank. Collective; no other pending operation may
// have `name`. After 2 * `timeout`, aborts the set and fails with kStalled.
Result<std::vector<std::string>> AllgatherStrings(ProcessSet& set, const std::string& name,
                                                  std::string_view local, Duration timeout);

// Exchanges statuses and returns the error of the lowest failed rank on every rank.
Status AllgatherStatus(ProcessSet& set, const std::string& name, const Status& local,
                       Duration timeout);

// Submits `entry` with `handle` and waits for the operation. The entry's memory is not used after
// the call returns. Times out like AllgatherStrings.
Status SubmitAndWait(ProcessSet& set, TensorEntry entry, const std::shared_ptr<Handle>& handle,
                     Duration timeout);

}  // namespace hora
