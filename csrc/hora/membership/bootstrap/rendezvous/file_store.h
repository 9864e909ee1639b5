// The bootstrap store in files, for ranks that mpirun or srun has started.
//
// The files are in a directory that all hosts share and only its owner can enter. They exist from
// the start of a job until its rendezvous completes.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/stop_detection.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"

namespace hora::bootstrap {

inline constexpr char kRendezvousDirVariable[] = "HORA_RENDEZVOUS_DIR";

struct FileStoreOptions {
  std::string job;
  std::string directory;
  Duration timeout{};  // counted from Open
  Duration warn_after = std::chrono::seconds(3);
};

// Returns the directory that the variables select.
std::string RendezvousDirectory(const Environment& environment);

// A BootstrapStore with one JSON file per entry, named "JOB.KEY".
//
// Each file names its writer, and files of dead processes are ignored. Clear and the destructor
// remove the files of this process. A directory or file that other users could have written is
// kInvalidArgument. A CancellationScope ends the waits.
//
// A shared file system has no notifications, so the waits poll. Only rank 0 reads the records.
class FileStore final : public BootstrapStore {
 public:
  // Creates the directory if necessary.
  static Result<std::shared_ptr<FileStore>> Open(FileStoreOptions options);
  ~FileStore() override;

  Result<std::vector<RankRecord>> Gather(const RankRecord& own) override;
  Status Reply(const std::string& text) override;
  Result<std::string> Request(const RankRecord& own) override;
  // Does nothing in a forked child.
  void Clear() override;

  // Writes a file that is valid for a minute. Later jobs on this host ignore it.
  void PublishError(const std::string& message) override;

 private:
  explicit FileStore(FileStoreOptions options);

  // Fails if a live process on this host has written the file.
  Status Set(const std::string& key, const std::string& value);
  Status CheckForError() const;
  RendezvousMonitorOptions MonitorOptions(const RankRecord& own) const;
  // Polls until `is_done` returns true. `pending` describes the wait.
  Status WaitUntil(const RankRecord& own, const std::function<Result<bool>()>& is_done,
                   const std::function<std::string()>& pending);
  std::string PathOf(const std::string& key) const;

  const FileStoreOptions options_;
  const int owner_pid_;
  RunningDeadline deadline_;
  std::vector<std::string> written_;
};

}  // namespace hora::bootstrap
