// Selects and loads the MPI library of this process.
#pragma once

#include <filesystem>
#include <functional>
#include <optional>
#include <string>

#include "hora/base/result.h"

namespace hora {

// The two MPI ABIs.
enum class MpiFamily { kOpenMpi, kMpich };

struct MpiChoice {
  std::optional<MpiFamily> family;  // nullopt accepts either
  std::filesystem::path library;    // if empty, the family's usual names are tried
  std::string reason;               // "HORA_MPI=mpich", for errors
};

using EnvironmentLookup = std::function<std::optional<std::string>(const char* name)>;

// Chooses by HORA_MPI ("openmpi", "mpich" or a library path), or else by the variables of the
// launcher. Returns kInvalidArgument, with the allowed values, if HORA_MPI is invalid.
Result<MpiChoice> ChooseMpi(const EnvironmentLookup& environment);

// Loads the library with RTLD_GLOBAL, which MPI's own plugins require. An already loaded library
// (from mpi4py, or linked) is used regardless of the launcher. Libraries of the Python environment
// that contains `directory` (the hora package) take precedence over the system's. Returns
// kResource, with the paths tried and the packages to install, if none loads.
Result<MpiFamily> OpenMpiLibrary(const MpiChoice& choice, const std::filesystem::path& directory);

}  // namespace hora
