// A server's pieces in a file.
#pragma once

#include <functional>
#include <string>

#include "hora/base/status.h"
#include "hora/base/unique_fd.h"
#include "hora/parameter_server/message.h"

namespace hora {

// Writes beside the file, and replaces it when all is there: whoever reads finds a whole snapshot,
// the old one or the new one. One thread; blocks for as long as the disk does. kResource names the
// file.
class SnapshotWriter {
 public:
  explicit SnapshotWriter(std::string path);
  ~SnapshotWriter();  // removes what is not finished

  Status Add(const Frame& saved);
  Status Finish();

 private:
  Status Write(std::span<const std::byte> bytes);
  Status Failed(const char* what) const;

  std::string path_;
  std::string unfinished_;  // its name until then
  UniqueFd file_;
};

// Calls `take` for each piece, whose numbers live as long as the call. No file is an empty
// snapshot. kInternal for a damaged one, after the pieces before the damage.
Status ReadSnapshot(const std::string& path, const std::function<void(const SavedMessage&)>& take);

}  // namespace hora
