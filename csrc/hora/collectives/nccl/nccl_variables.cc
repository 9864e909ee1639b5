#include "hora/collectives/nccl/nccl_variables.h"

#include <fstream>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"

namespace hora {

NcclVariables::NcclVariables(Config::Lookup environment, const std::filesystem::path& root)
    : environment_(std::move(environment)) {
  if (const std::string file = environment_("NCCL_CONF_FILE").value_or(""); !file.empty()) {
    Read(file);
  } else if (const std::optional<std::string> home = environment_("HOME")) {
    Read(*home + "/.nccl.conf");
  }
  Read(root / "etc/nccl.conf");
}

// NCCL removes neither spaces nor quotes.
void NcclVariables::Read(const std::filesystem::path& file) {
  std::ifstream lines(file);
  for (std::string line; std::getline(lines, line);) {
    if (line.ends_with('\r')) line.pop_back();
    const std::size_t equals = line.find('=');
    if (line.starts_with('#') || equals == std::string::npos) continue;
    from_files_.emplace(line.substr(0, equals), line.substr(equals + 1));
  }
}

std::optional<std::string> NcclVariables::Get(const char* name) const {
  if (std::optional<std::string> value = environment_(name)) return value;
  const auto found = from_files_.find(name);
  return found == from_files_.end() ? std::nullopt : std::optional(found->second);
}

std::string GpuIdentity(std::string_view uuid, const NcclVariables& variables) {
  const std::optional<std::string> host = variables.Get("NCCL_HOSTID");
  return host ? fmt::format("{}@{:016x}", uuid, HashCombine(0, *host)) : std::string(uuid);
}

std::string GpuIdentity(std::string_view uuid) {
  static const auto* const suffix = new std::string(GpuIdentity("", NcclVariables()));  // not freed
  return std::string(uuid) + *suffix;
}

}  // namespace hora
