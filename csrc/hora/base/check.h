// Invariant checks. A failed check throws InvariantError. The engine catches it in its progress
// function and fails every open handle with the error; the process is not aborted.
#pragma once

#include <source_location>
#include <stdexcept>
#include <string_view>

namespace hora {

class InvariantError : public std::logic_error {
 public:
  using std::logic_error::logic_error;
};

[[noreturn]] void InvariantFailed(std::string_view message, std::source_location where);

inline void Check(bool condition, std::string_view message,
                  std::source_location where = std::source_location::current()) {
  if (!condition) [[unlikely]]
    InvariantFailed(message, where);
}

}  // namespace hora
