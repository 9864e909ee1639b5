// The variables that a launcher sets, and their validation. All errors are kInvalidArgument.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"
#include "hora/membership/bootstrap/bootstrap.h"

namespace hora::bootstrap {

using Environment = std::map<std::string, std::string, std::less<>>;
using Names = std::vector<std::string>;

Environment ProcessEnvironment();

// Returns the value of a variable, or `fallback` if it is not set.
std::string ValueOf(const Environment& environment, std::string_view name,
                    std::string_view fallback = "");

// Returns those of `names` that are set.
Names Present(const Environment& environment, const Names& names);

Names Concatenate(Names first, const Names& second);

// Fails unless all of the variables are set.
Status RequireAll(const Environment& environment, const Names& names, std::string_view launcher);

// Parses the value of a variable. The error has its name and the valid range.
Result<std::int64_t> ParseVariable(std::string_view name, std::string_view value, std::int64_t low,
                                   std::int64_t high);
Result<int> ReadInt(const Environment& environment, std::string_view name, int low, int high);

// Returns the interfaces and networks in HORA_NETWORK_INTERFACES.
Names ConfiguredInterfaces(const Environment& environment);

// Parses a text that consists of digits only.
std::optional<std::int64_t> ParseDigits(std::string_view text);

// Splits `text` at each separator. The result has at least one part.
std::vector<std::string> Split(std::string_view text, char separator);

// Returns `text` in quotes, with control characters escaped.
std::string Quote(std::string_view text);

}  // namespace hora::bootstrap
