// Distributes the NCCL unique ID from rank 0 to the other ranks of a group.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/store.h"

namespace hora {

inline constexpr std::size_t kMaxUniqueIdMessageBytes = 512;

// Broadcasts rank 0's `message` (1 to kMaxUniqueIdMessageBytes arbitrary bytes) and returns it on
// every rank; the other ranks pass "". The channel must be authenticated, because any process that
// knows the ID can join. Returns kTimeout at the deadline.
using UniqueIdExchange =
    std::function<Result<std::string>(const std::string& message, TimePoint deadline)>;

// Returns an exchange in which rank 0 sets `key`, which must be unused in this job. The other ranks
// wait for the key and periodically check `abort_reason`, which may be empty.
UniqueIdExchange ExchangeViaStore(std::shared_ptr<Store> store, std::string key, bool is_root,
                                  std::function<Status()> abort_reason);

}  // namespace hora
