#include "hora/base/check.h"

#include "hora/base/format.h"

namespace hora {

void InvariantFailed(std::string_view message, std::source_location where) {
  throw InvariantError(
      fmt::format("broken invariant: {} ({}:{})", message, where.file_name(), where.line()));
}

}  // namespace hora
