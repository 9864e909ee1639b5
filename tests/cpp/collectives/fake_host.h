// The files and environment variables from which hora and NCCL learn about a host.
#pragma once

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <optional>
#include <string>

#include "hora/collectives/nccl/nccl_variables.h"

namespace hora {

// Owns a temporary folder, which stands for the root of the file system.
struct FakeHost {
  FakeHost() {
    std::string name = std::filesystem::temp_directory_path() / "hora-host-XXXXXX";
    root = mkdtemp(name.data());
  }
  ~FakeHost() { std::filesystem::remove_all(root); }

  void Write(const std::string& file, const std::string& text = "") const {
    std::filesystem::create_directories((root / file).parent_path());
    std::ofstream(root / file) << text;
  }

  NcclVariables variables() const {
    return NcclVariables(
        [values = environment](const char* name) {
          return values.contains(name) ? std::optional(values.at(name)) : std::nullopt;
        },
        root);
  }

  std::filesystem::path root;
  std::map<std::string, std::string> environment;
};

}  // namespace hora
