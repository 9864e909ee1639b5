#include "hora/collectives/nccl/nccl_library.h"

#include <dlfcn.h>

#include "hora/base/format.h"
#include "hora/base/mutex.h"

namespace hora {
namespace {

constexpr int kMinVersion = 21800;  // the oldest version with hora's layout of ncclConfig_t

// Looks up `name` and returns whether it exists.
template <class Function>
bool LoadSymbol(void* library, const char* name, Function& function) {
  function = reinterpret_cast<Function>(dlsym(library, name));
  return function != nullptr;
}

// Fills `api`. Returns the name of the first missing required symbol, or null.
const char* LoadSymbols(void* library, nccl::Api& api) {
  const char* missing = nullptr;
  const auto require = [&](const char* name, auto& function) {
    if (!LoadSymbol(library, name, function) && missing == nullptr) missing = name;
  };
  require("ncclGetVersion", api.get_version);
  require("ncclGetUniqueId", api.get_unique_id);
  require("ncclCommInitRankConfig", api.init_rank_config);
  require("ncclCommFinalize", api.finalize);
  require("ncclCommDestroy", api.destroy);
  require("ncclCommAbort", api.abort);
  require("ncclCommGetAsyncError", api.get_async_error);
  require("ncclGetErrorString", api.get_error_string);
  require("ncclGetLastError", api.get_last_error);
  require("ncclGroupStart", api.group_start);
  require("ncclGroupEnd", api.group_end);
  require("ncclAllReduce", api.all_reduce);
  require("ncclReduce", api.reduce);
  require("ncclReduceScatter", api.reduce_scatter);
  require("ncclAllGather", api.all_gather);
  require("ncclBroadcast", api.broadcast);
  require("ncclSend", api.send);
  require("ncclRecv", api.recv);
  LoadSymbol(library, "ncclMemAlloc", api.mem_alloc);
  LoadSymbol(library, "ncclMemFree", api.mem_free);
  LoadSymbol(library, "ncclCommRegister", api.register_buffer);
  LoadSymbol(library, "ncclCommDeregister", api.deregister_buffer);
  return missing;
}

std::string PathOf(const void* symbol, const std::string& fallback) {
  Dl_info info{};
  return dladdr(symbol, &info) != 0 && info.dli_fname != nullptr ? info.dli_fname : fallback;
}

}  // namespace

Result<std::shared_ptr<const NcclLibrary>> NcclLibrary::Open(
    const std::vector<std::string>& candidates, const std::string& loaded) {
  // PathOf reads a name that the first dlopen allocates. The loader's own lock orders the two, but
  // ThreadSanitizer cannot see that lock.
  static Mutex mutex;
  const MutexLock lock(mutex);
  std::string name = loaded;
  std::string tried;
  void* opened = dlopen(loaded.c_str(), RTLD_NOW | RTLD_NOLOAD);
  for (auto next = candidates.begin(); opened == nullptr && next != candidates.end(); ++next) {
    name = *next;
    opened = dlopen(name.c_str(), RTLD_NOW | RTLD_LOCAL);
    if (opened == nullptr) tried += fmt::format("; {}", dlerror());
  }
  if (opened == nullptr) {
    return Fail(
        Error(StatusCode::kResource,
              "NCCL not found: this process has not loaded {}{}. Install PyTorch for CUDA, or run "
              "`pip install nvidia-nccl-cu13` (-cu12 for CUDA 12)",
              loaded, tried));
  }
  const std::shared_ptr<NcclLibrary> library(new NcclLibrary);
  const char* const missing = LoadSymbols(opened, library->api_);
  const nccl::Api& api = library->api_;
  if (api.get_version == nullptr || api.get_version(&library->version_) != nccl::Result::kSuccess) {
    return Fail(Error(StatusCode::kResource, "{} does not report a version; is it NCCL?", name));
  }
  library->path_ = PathOf(reinterpret_cast<const void*>(api.get_version), name);
  if (library->version_ < kMinVersion) {
    return Fail(
        Error(StatusCode::kInvalidArgument,
              "{} is too old: hora needs {} or later, which ships with PyTorch 2.2 and later",
              library->description(), NcclVersionText(kMinVersion)));
  }
  if (missing != nullptr) {
    return Fail(Error(StatusCode::kResource, "{} lacks {}", library->description(), missing));
  }
  return library;
}

std::string NcclVersionText(int version) {
  return fmt::format("{}.{}.{}", version / 10000, version / 100 % 100, version % 100);
}

std::string NcclLibrary::description() const {
  return fmt::format("NCCL {} ({})", NcclVersionText(version_), path_);
}

}  // namespace hora
