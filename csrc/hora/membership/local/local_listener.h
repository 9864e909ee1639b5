// The abstract Unix socket on which a host's first rank accepts the other local ranks.
#pragma once

#include <string>

#include "hora/base/result.h"
#include "hora/base/unique_fd.h"

namespace hora {

struct LocalListener {
  // Opens a non-blocking socket with a random name, and a backlog for `ranks` ranks.
  static Result<LocalListener> Open(int ranks);

  std::string name;  // without the leading NUL
  UniqueFd fd;
};

}  // namespace hora
