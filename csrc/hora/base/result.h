// Result<T>: either a T or an error Status.
#pragma once

#include <tl/expected.hpp>

#include <utility>

#include "hora/base/status.h"

namespace hora {

template <class T>
using Result = tl::expected<T, Status>;

// Converts an error to any Result<T>: `return Fail(Error(StatusCode::kResource, "..."));`
inline tl::unexpected<Status> Fail(Status status) {
  return tl::unexpected<Status>(std::move(status));
}

}  // namespace hora
