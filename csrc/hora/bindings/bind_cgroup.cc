// Bindings for the limits that the host and this process's cgroups impose.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <string>

#include "hora/base/cgroup.h"
#include "hora/base/wait.h"
#include "hora/bindings/bind.h"
#include "hora/engine/thread_count.h"
#include "hora/shm/available_memory.h"

namespace hora::bindings {

void BindCgroup(pybind11::module_& module) {
  const auto root = pybind11::arg("root") = "/";
  module.def(
      "cpu_quota", [](const std::string& path) { return CpuQuota(path); }, root);
  module.def(
      "memory_limit", [](const std::string& path) { return MemoryLimit(path); }, root);
  module.def(
      "available_memory", [](const std::string& path) { return AvailableMemory(path); }, root);
  module.def("default_network_threads",
             [] { return NetworkThreadCount({}, {.cores = UsableCores(), .quota = CpuQuota()}); });
}

}  // namespace hora::bindings
