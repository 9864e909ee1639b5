// Reads NCCL's settings in the way that NCCL does.
#pragma once

#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <string_view>

#include "hora/base/config.h"
#include "hora/base/environment.h"

namespace hora {

// NCCL's variables. The first of these sources that sets a variable decides: the environment,
// NCCL_CONF_FILE or else ~/.nccl.conf, and /etc/nccl.conf. The constructor reads the files, and
// ignores those that it cannot open. Immutable.
class NcclVariables {
 public:
  // Only tests override `root`.
  explicit NcclVariables(Config::Lookup environment = EnvironmentVariable,
                         const std::filesystem::path& root = "/");

  std::optional<std::string> Get(const char* name) const;  // nullopt if it is not set

 private:
  void Read(const std::filesystem::path& file);

  const Config::Lookup environment_;
  std::map<std::string, std::string> from_files_;
};

// Returns a short name that is equal on two ranks if and only if NCCL considers them to share a
// GPU. NCCL compares GPUs only within a host, which NCCL_HOSTID can define.
std::string GpuIdentity(std::string_view uuid, const NcclVariables& variables);
// The same for this process. Like NCCL, it reads NCCL_HOSTID only once. Thread-safe.
std::string GpuIdentity(std::string_view uuid);

}  // namespace hora
