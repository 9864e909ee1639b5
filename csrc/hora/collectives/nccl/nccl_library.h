// Loads libnccl at run time.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/nccl/nccl_api.h"

namespace hora {

std::string NcclVersionText(int version);  // 22809 -> "2.28.9"

// A loaded NCCL library. Immutable. Never unloaded, because its threads may still be running.
class NcclLibrary {
 public:
  // Uses `loaded` if this process has already loaded it (PyTorch's copy), or else the first of
  // `candidates` that loads. Returns kResource, with the paths tried and install instructions, if
  // none loads, and kInvalidArgument for a version older than 2.18.
  static Result<std::shared_ptr<const NcclLibrary>> Open(
      const std::vector<std::string>& candidates, const std::string& loaded = "libnccl.so.2");

  const nccl::Api& api() const { return api_; }
  int version() const { return version_; }  // 22809 is 2.28.9
  std::string description() const;          // "NCCL 2.28.9 (/…/libnccl.so.2)"

 private:
  NcclLibrary() = default;
  nccl::Api api_;
  int version_ = 0;
  std::string path_;
};

}  // namespace hora
