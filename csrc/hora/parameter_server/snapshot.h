// Saves and loads the shards of a parameter server.
#pragma once

#include <functional>
#include <string>

#include "hora/base/status.h"
#include "hora/base/unique_fd.h"
#include "hora/parameter_server/message.h"

namespace hora {

// Writes a temporary file, flushes it to the disk and renames it, so a reader finds a whole
// snapshot even after a power failure. Not thread-safe. Blocks on disk I/O. Errors are kResource
// and name the file.
class SnapshotWriter {
 public:
  explicit SnapshotWriter(std::string path);
  ~SnapshotWriter();  // removes an unfinished file

  Status Add(const Frame& saved);
  Status Finish();

 private:
  Status WriteRecord(std::span<const std::byte> frame);
  Status IoError(const char* what) const;

  std::string path_;
  std::string temp_path_;
  UniqueFd file_;
};

// Calls `visit` for each shard, whose data is valid only during the call. A missing file counts as
// empty. For a damaged or incomplete file, visits the shards before the damage and returns
// kInternal.
Status ReadSnapshot(const std::string& path, const std::function<void(const SavedMessage&)>& visit);

}  // namespace hora
