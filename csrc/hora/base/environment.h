// Reads environment variables.
#pragma once

#include <cstdlib>
#include <optional>
#include <string>

namespace hora {

// Returns nullopt if the variable is not set.
inline std::optional<std::string> EnvironmentVariable(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? std::nullopt : std::optional<std::string>(value);
}

}  // namespace hora
