// Sets up local rendezvous for tests.
#pragma once

#include <string>
#include <vector>

#include "hora/base/unique_fd.h"
#include "hora/membership/local/host_group.h"

namespace hora {

// What a launcher prepares for a local rendezvous: a socket name, its listener and a job key.
class LocalEndpoint {
 public:
  explicit LocalEndpoint(int size, Duration timeout = std::chrono::seconds(20));

  HostGroupOptions OptionsOf(int rank) const;
  int size() const { return size_; }
  void Close() { listener_ = UniqueFd(); }
  void Listen();
  // Returns a connection that has not sent a hello.
  UniqueFd Connect() const;

 private:
  int size_;
  Duration timeout_;
  std::string name_;
  JobKey key_;
  UniqueFd listener_;
};

// Runs FormHostGroup on one thread per element of `options`, and returns the results in order.
std::vector<Result<HostGroup>> FormTogether(const std::vector<HostGroupOptions>& options);
std::vector<Result<HostGroup>> FormTogether(const LocalEndpoint& endpoint);

void ClosePeers(const HostGroup& group);

}  // namespace hora
