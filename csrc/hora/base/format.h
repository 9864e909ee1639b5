// String formatting with fmt, and construction of a Status from a format string.
#pragma once

#include <fmt/core.h>
// Before fmt 11, core.h declares fmt::format, and compiles much faster than format.h.
#if FMT_VERSION >= 110000
#include <fmt/format.h>
#endif

#include <iterator>
#include <string>
#include <string_view>
#include <utility>

#include "hora/base/status.h"

namespace hora {

template <class... Args>
Status Error(StatusCode code, fmt::format_string<Args...> format, Args&&... args) {
  return Status(code, fmt::format(format, std::forward<Args>(args)...));
}

// Returns `cause` with a new message and the same code, reason and ranks.
template <class... Args>
Status Error(const Status& cause, fmt::format_string<Args...> format, Args&&... args) {
  return cause.WithMessage(fmt::format(format, std::forward<Args>(args)...));
}

// Joins the items with `separator`: "1, 2, 3".
template <class Range>
std::string StrJoin(const Range& items, std::string_view separator = ", ") {
  std::string text;
  bool is_first = true;
  for (const auto& item : items) {
    fmt::format_to(std::back_inserter(text), "{}{}", is_first ? "" : separator, item);
    is_first = false;
  }
  return text;
}

}  // namespace hora
