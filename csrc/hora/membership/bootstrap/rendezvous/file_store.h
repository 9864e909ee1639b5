// The bootstrap store in files, for ranks that mpirun or srun has started.
//
// The files are in a directory that all hosts share and only its owner can enter. They exist from
// the start of a job until its rendezvous completes.
#pragma once

#include <memory>
#include <string>

#include "hora/base/clock.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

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

// Returns a store with one JSON file per entry, named "JOB.KEY". Creates its directory if needed.
//
// Each file names its writer, and files of dead processes are ignored. Clear and the destructor
// remove the files of this process. A directory or file that other users could have written is
// kInvalidArgument. A CancellationScope ends the waits.
//
// A shared file system has no notifications, so the waits poll. Only rank 0 reads the records.
Result<std::shared_ptr<BootstrapStore>> OpenFileStore(FileStoreOptions options);

}  // namespace hora::bootstrap
