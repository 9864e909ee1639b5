// The store in which the ranks describe themselves to rank 0 and receive its reply.
#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"

namespace hora::bootstrap {

inline constexpr char kLateRankAdvice[] =
    "If a rank is only late, raise HORA_START_TIMEOUT_SECONDS";

// A rank's description of itself.
struct RankRecord {
  int rank = 0;
  int size = 0;
  int local_rank = 0;
  int local_size = 0;  // 0 if the launcher does not say which ranks share a host
  std::string host;    // see HostIdentity
  std::string host_name;
  std::string address;    // for rank 0, which may be unable to resolve the name; a store may set it
  std::string key_check;  // the fingerprint of the rank's job key, if it has one
  std::int64_t user = 0;
  std::string version;

  // Returns the record as one line.
  std::string ToJson() const;
  // Accepts untrusted input. Ignores the fields that other versions have added.
  static Result<RankRecord> FromJson(std::string_view text);

  friend bool operator==(const RankRecord&, const RankRecord&) = default;
};

// A store that the ranks of one job share until their rendezvous completes.
//
// Rank 0 calls Gather and then Reply; every other rank calls Request. Gather and Request block
// until the store's timeout at most, and fail with PeerReportedError as soon as any rank publishes
// an error. Not thread-safe.
class BootstrapStore {
 public:
  virtual ~BootstrapStore() = default;

  // Returns the records in rank order. May return early with a record of another size.
  virtual Result<std::vector<RankRecord>> Gather(const RankRecord& own) = 0;
  // Publishes the result of every Request.
  virtual Status Reply(const std::string& text) = 0;
  // Publishes this rank's record and returns the reply of rank 0.
  virtual Result<std::string> Request(const RankRecord& own) = 0;
  // Publishes to all ranks why one rank will not join. If that fails, the other ranks time out.
  virtual void PublishError(const std::string& message) = 0;
  // Removes the reply and the records, but not the errors.
  virtual void Clear() = 0;
};

// Returns "only 2 of 4 ranks have arrived; missing ranks: [1, 3]".
std::string DescribeMissingRanks(const std::set<int>& arrived, int size);

// Returns the error of a CancellationScope that ends the sleep.
Status SleepUnlessCancelled(Duration duration);

}  // namespace hora::bootstrap
