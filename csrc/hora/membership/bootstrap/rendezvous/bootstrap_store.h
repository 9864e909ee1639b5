// The store in which the ranks describe themselves to rank 0 and receive its reply.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"

namespace hora::bootstrap {

// A rank's description of itself.
struct RankRecord {
  int rank = 0;
  int local_rank = 0;
  int local_size = 0;  // 0 if the launcher does not say which ranks share a host
  std::string host;    // see HostIdentity
  std::string host_name;
  std::string address;    // the host's address, for rank 0, which may be unable to resolve its name
  std::string key_check;  // the fingerprint of the rank's job key, if it has one
  std::int64_t user = 0;
  std::string version;

  // Returns the record as one line.
  std::string ToJson() const;
  // Accepts untrusted input. Ignores the fields that other versions have added.
  static Result<RankRecord> FromJson(std::string_view text);

  friend bool operator==(const RankRecord&, const RankRecord&) = default;
};

// A store in which ranks publish why they cannot join. Thread-safe.
class ErrorSource {
 public:
  virtual ~ErrorSource() = default;

  // Publishes to all ranks why one rank will not join. If that fails, the other ranks time out.
  virtual void PublishError(const std::string& message) = 0;
  // Returns an error that any rank has published, or "".
  virtual std::string PublishedError() = 0;
  // Blocks until an error is published, and returns it. Returns "" if cancelled or on failure.
  virtual std::string WaitForError() = 0;
  // Ends the present or next WaitForError.
  virtual void CancelWait() = 0;
};

// A store that the ranks of one job share until their rendezvous completes.
//
// Rank 0 calls Gather and then Reply; every other rank calls Request. Gather and Request block
// until the store's timeout at most, and fail with PeerReportedError as soon as any rank publishes
// an error. One thread calls these three methods; any thread may call the others.
class BootstrapStore : public ErrorSource {
 public:
  // Returns the records in rank order. A store may omit those that have a local_rank above 0.
  virtual Result<std::vector<RankRecord>> Gather(const RankRecord& own, int size) = 0;
  // Publishes the result of every Request.
  virtual Status Reply(const std::string& text) = 0;
  // Publishes this rank's record and returns the reply of rank 0.
  virtual Result<std::string> Request(const RankRecord& own, int size) = 0;
  // Removes the reply and the records, but not the errors.
  virtual void Clear() = 0;
  // Returns the address at which rank 0 can reach this host, or "" if the store does not know it.
  virtual std::string LocalAddress() { return ""; }
};

}  // namespace hora::bootstrap
