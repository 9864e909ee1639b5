// Logging to stderr, as in "hora[rank 1] warning: ...". HORA_LOG_LEVEL sets the level.
#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

namespace hora {

enum class LogLevel : std::uint8_t { kTrace, kDebug, kInfo, kWarning, kError, kOff };

std::optional<LogLevel> ParseLogLevel(std::string_view name);

// The level applies to the whole process. Thread-safe.
void SetLogLevel(LogLevel level);
bool LogEnabled(LogLevel level);

// Writes the line with a single write(2), so that the lines of different ranks never interleave.
// Pass a negative `rank` if the rank is not known yet.
void Log(LogLevel level, int rank, std::string_view message);

}  // namespace hora
