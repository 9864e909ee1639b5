// Rendezvous for launchers that provide no endpoint: rank 0 opens one and publishes it.
//
// On one host, the endpoint is a Unix socket of rank 0. On several hosts, it is a store server in
// rank 0's process. A BootstrapStore carries one record from each rank to rank 0, and one reply
// with the address, the host layout and the job key to the other ranks. Rank 0 replies
// only if all records agree, so the store needs to carry no error after the reply.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/bootstrap.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

namespace hora::bootstrap {

// The reply of rank 0.
struct JobDescription {
  std::string job_id;
  std::string rendezvous;  // see Endpoint
  std::string store;
  std::vector<int> sizes;  // of each run of consecutive ranks on one host
  std::vector<int> hosts;  // the host of each run; empty if each run has its own
  std::string key;         // in hexadecimal; empty if the ranks keep their key
  std::string key_check;   // the fingerprint of the job key

  std::string ToJson() const;
  // Accepts untrusted input.
  static Result<JobDescription> FromJson(std::string_view text);

  friend bool operator==(const JobDescription&, const JobDescription&) = default;
};

struct RendezvousOptions {
  std::shared_ptr<BootstrapStore> store;
  Environment environment;
  std::string launcher;  // the value for Bootstrap::launcher
  std::string host = HostIdentity();
  std::string version;  // for a store that compares the versions of the ranks
  std::string address;  // see RankRecord; by default, that of this host's name
};

// One rank's side of the rendezvous. On rank 0, it owns the listener or the store server, so it
// must outlive the group. Not thread-safe.
class Rendezvous {
 public:
  explicit Rendezvous(RendezvousOptions options);

  // Completes the partial `topology` and returns it with the endpoint and the job key. Call once.
  //
  // `key` is a job key that all ranks already have; HORA_SECRET_FILE overrides it. Without either,
  // rank 0 generates a key and publishes it in the store.
  //
  // Fails with kInvalidArgument on every rank if their sizes or keys differ or one of them cannot
  // join, and with the store's error if a rank does not arrive.
  Result<Bootstrap> Run(const RankTopology& topology, std::optional<JobKey> key = std::nullopt);

  // Clears the store, once the group has formed or failed to.
  void Finish() { store().Clear(); }

  // These methods close the endpoint before the destructor does. Call Finish first.
  void CloseListener() { listener_ = UniqueFd(); }
  void CloseStoreServer() { server_.reset(); }

  BootstrapStore& store() { return *options_.store; }

 private:
  Status PublishFailure(int rank, const Status& error);
  Result<RankRecord> OwnRecord(const RankTopology& topology, const std::optional<JobKey>& key);
  Result<JobDescription> GatherAndReply(const RankRecord& own, const std::optional<JobKey>& key);
  Status OpenListener(int size, JobDescription& job);
  Status OpenStoreServer(const std::vector<RankRecord>& hosts, const JobKey& key,
                         JobDescription& job);
  Status Abort(const std::string& message);
  Result<Bootstrap> MakeBootstrap(const RankTopology& topology, const JobDescription& job,
                                  const std::optional<JobKey>& key) const;
  std::string SecretFile() const;

  const RendezvousOptions options_;
  std::unique_ptr<HostedStore> server_;
  UniqueFd listener_;
};

}  // namespace hora::bootstrap
