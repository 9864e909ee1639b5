// Finds and loads a plugin library (Gloo or MPI).
#include <dlfcn.h>

#include <fstream>

#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/collectives/plugin/mpi_library.h"
#include "hora/collectives/plugin/plugin_backend.h"

namespace hora {
namespace {

// PyTorch exports the symbols of another Gloo, so the plugin must resolve its own first
// (RTLD_DEEPBIND). Sanitizers cannot intercept symbols that are bound this way.
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
constexpr bool kUseDeepBind = false;
#else
constexpr bool kUseDeepBind = true;
#endif

struct PluginSpec {
  std::string file;
  int flags = RTLD_NOW | RTLD_LOCAL;
  std::string build_package;    // package needed when hora is built
  std::string runtime_package;  // package needed at run time
};

PluginSpec GlooSpec() {
  PluginSpec spec{
      .file = "hora_gloo.so", .build_package = "libgloo-dev", .runtime_package = "libgloo0"};
  const bool disabled = EnvironmentVariable("HORA_PLUGIN_NO_DEEPBIND").value_or("0") != "0";
  if (kUseDeepBind && !disabled) spec.flags |= RTLD_DEEPBIND;
  return spec;
}

Result<PluginSpec> MpiSpec(const std::filesystem::path& directory) {
  const auto choice = ChooseMpi(EnvironmentVariable);
  if (!choice) return Fail(choice.error());
  const auto family = OpenMpiLibrary(*choice, directory);
  if (!family) return Fail(family.error());
  if (*family == MpiFamily::kOpenMpi) {
    return PluginSpec{.file = "hora_mpi_ompi.so",
                      .build_package = "libopenmpi-dev",
                      .runtime_package = "openmpi-bin"};
  }
  return PluginSpec{.file = "hora_mpi_mpich.so",
                    .build_package = "libmpich-dev",
                    .runtime_package = "libmpich12"};
}

Result<Plugin> Open(const std::string& name, const PluginSpec& spec,
                    const std::filesystem::path& path) {
  const auto fail = [&](std::string_view reason) {
    return Fail(Error(StatusCode::kResource, "the {} plugin cannot be used: {}", name, reason));
  };
  std::error_code error;
  if (!std::filesystem::exists(path, error)) {
    std::ifstream omitted(path.parent_path() / (path.stem().string() + "_omitted.txt"));
    if (std::string reason; std::getline(omitted, reason)) {
      return fail(fmt::format("hora was built without {}: {}. Correct that, then reinstall hora",
                              name, reason));
    }
    return fail(
        fmt::format("{} not found: hora was built without {}; install it "
                    "(Debian: apt-get install {}), then reinstall hora",
                    path.string(), name, spec.build_package));
  }
  void* const library = dlopen(path.c_str(), spec.flags);
  if (library == nullptr) {
    return fail(fmt::format("{} (Debian: apt-get install {})", dlerror(), spec.runtime_package));
  }
  using Get = const hora_plugin* (*)();
  const auto get = reinterpret_cast<Get>(dlsym(library, "hora_plugin_get"));
  const hora_plugin* const functions = get == nullptr ? nullptr : get();
  if (functions == nullptr || functions->abi != HORA_PLUGIN_ABI) {
    return fail(
        fmt::format("{} belongs to another version of hora; reinstall hora", path.string()));
  }
  char text[256] = "";
  hora_plugin_error failure{};
  if (functions->describe(text, sizeof(text), &failure) != 0) {
    return fail(fmt::format("{} ({})", failure.text, text));
  }
  return Plugin{.functions = functions, .path = path, .description = text};
}

}  // namespace

Result<Plugin> OpenPlugin(const std::string& name, const std::filesystem::path& directory) {
  if (name == "gloo") {
    const PluginSpec spec = GlooSpec();
    return Open(name, spec, directory / spec.file);
  }
  if (name == "mpi") {
    const Result<PluginSpec> spec = MpiSpec(directory);
    if (!spec) return Fail(spec.error());
    return Open(name, *spec, directory / spec->file);
  }
  return Fail(Error(StatusCode::kResource, "unknown plugin '{}'; expected 'gloo' or 'mpi'", name));
}

}  // namespace hora
