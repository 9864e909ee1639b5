#include "hora/membership/bootstrap/environment.h"

#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <iterator>

#include "hora/base/format.h"
#include "hora/base/parse_number.h"

namespace hora::bootstrap {

Environment ProcessEnvironment() {
  Environment environment;
  for (char** entry = environ; entry != nullptr && *entry != nullptr; ++entry) {
    const std::string_view text = *entry;
    const std::size_t equals = text.find('=');
    if (equals != text.npos) environment.emplace(text.substr(0, equals), text.substr(equals + 1));
  }
  return environment;
}

std::string ValueOf(const Environment& environment, std::string_view name,
                    std::string_view fallback) {
  const auto found = environment.find(name);
  return found == environment.end() ? std::string(fallback) : found->second;
}

Names Present(const Environment& environment, const Names& names) {
  Names present;
  std::ranges::copy_if(names, std::back_inserter(present),
                       [&](const std::string& name) { return environment.contains(name); });
  return present;
}

Names Concatenate(Names first, const Names& second) {
  first.insert(first.end(), second.begin(), second.end());
  return first;
}

Status RequireAll(const Environment& environment, const Names& names, std::string_view launcher) {
  Names missing = names;
  std::erase_if(missing, [&](const std::string& name) { return environment.contains(name); });
  if (missing.empty()) return Status::Ok();
  return Error(StatusCode::kInvalidArgument,
               "{} not set although {} set: {} sets all of them; unset them all for a single "
               "process",
               StrJoin(missing), StrJoin(Present(environment, names)), launcher);
}

Result<std::int64_t> ParseVariable(std::string_view name, std::string_view value, std::int64_t low,
                                   std::int64_t high) {
  const std::optional<std::int64_t> number = ParseDigits(value);
  if (number && low <= *number && *number <= high) return *number;
  return Fail(Error(StatusCode::kInvalidArgument, "{}={} is not a whole number from {} to {}", name,
                    Quote(value), low, high));
}

Result<int> ReadInt(const Environment& environment, std::string_view name, int low, int high) {
  const auto narrow = [](std::int64_t number) { return static_cast<int>(number); };
  return ParseVariable(name, ValueOf(environment, name), low, high).map(narrow);
}

std::vector<std::string> ConfiguredInterfaces(const Environment& environment) {
  std::string text = ValueOf(environment, "HORA_NETWORK_INTERFACES");
  std::erase_if(text, [](char each) { return std::strchr(" \t\r\n", each); });
  std::vector<std::string> interfaces = Split(text, ',');
  std::erase(interfaces, "");
  return interfaces;
}

std::optional<std::int64_t> ParseDigits(std::string_view text) {
  return text.starts_with('-') ? std::nullopt : ParseNumber<std::int64_t>(text);
}

std::vector<std::string> Split(std::string_view text, char separator) {
  std::vector<std::string> parts;
  for (std::size_t end = 0; end != text.npos;) {
    end = text.find(separator);
    parts.emplace_back(text.substr(0, end));
    if (end != text.npos) text.remove_prefix(end + 1);
  }
  return parts;
}

std::string Quote(std::string_view text) {
  std::string quoted = "'";
  for (const char each : text) {
    const auto code = static_cast<unsigned char>(each);
    if (each == '\n') {
      quoted += "\\n";
    } else if (each == '\r') {
      quoted += "\\r";
    } else if (each == '\t') {
      quoted += "\\t";
    } else if (code < 0x20 || code == 0x7f) {
      quoted += fmt::format("\\x{:02x}", code);
    } else {
      if (each == '\\' || each == '\'') quoted += '\\';
      quoted += each;
    }
  }
  return quoted + "'";
}

}  // namespace hora::bootstrap
