// Decides whether the kernels of a build run on a GPU.
#pragma once

#include <algorithm>
#include <charconv>
#include <string_view>

namespace hora {

// `architectures` is a CMake CUDA_ARCHITECTURES list with spaces, such as "75-real 90". Machine
// code runs on later minor versions of its architecture, and PTX on all later architectures.
// Returns true for a list that cannot be interpreted, such as "native".
inline bool HasKernelsFor(std::string_view architectures, int major, int minor) {
  const int capability = major * 10 + minor;
  do {
    const std::string_view entry = architectures.substr(0, architectures.find(' '));
    architectures.remove_prefix(std::min(entry.size() + 1, architectures.size()));
    int built = 0;
    std::from_chars(entry.data(), entry.data() + entry.size(), built);  // leaves 0 on failure
    if (built <= capability && (built / 10 == major || !entry.ends_with("-real"))) return true;
  } while (!architectures.empty());
  return false;
}

}  // namespace hora
