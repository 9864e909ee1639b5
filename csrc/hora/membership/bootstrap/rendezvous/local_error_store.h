// Shares init errors among the ranks that one launcher process has started on this host.
//
// A rank with wrong variables looks for the wrong job, store or directory and cannot reach the
// ranks that wait for it. All ranks of a host still have the same parent: slurmstepd, an mpirun
// daemon or torchrun. This store is named after that parent and kept in a local directory. It is
// disabled if the parent may have started several jobs, because a long wait is better than failing
// a healthy job.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "hora/base/status.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"

namespace hora::bootstrap {

// Returns the nearest srun or mpirun daemon if it runs exactly one job, and otherwise 0.
int SingleJobDaemon(const std::vector<Ancestor>& ancestors);

// An error store for the children of one launcher process. Thread-safe.
//
// If its directory is unusable, the store does nothing. Waiting ranks share a FIFO in that
// directory. A rank that publishes an error writes a byte to it, which no rank reads, so the byte
// wakes all of them.
class LocalErrorStore final : public ErrorSource {
 public:
  static constexpr char kDefaultRoot[] = "/tmp";  // local to the host, unlike home directories

  // A `parent_pid` of 0 disables the store. `attempt` distinguishes restarts.
  explicit LocalErrorStore(int parent_pid, const std::string& attempt = "0",
                           const std::string& root = kDefaultRoot);

  bool is_enabled() const { return files_ != nullptr; }

  // Fails if a sibling rank that is still waiting passed a different `job`.
  Status CheckSameJob(const std::string& job);
  // Removes what CheckSameJob has written.
  void Clear();

  void PublishError(const std::string& message) override;
  std::string PublishedError() override;
  std::string WaitForError() override;
  void CancelWait() override;

 private:
  std::shared_ptr<FileStore> files_;
  std::string fifo_;
  UniqueFd cancelled_;  // an eventfd
};

}  // namespace hora::bootstrap
