// Bindings that select the rank's GPU, install PyTorch's CUDA callbacks and order its launches.
#include <pybind11/stl.h>

#include <chrono>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/cgroup.h"
#include "hora/base/cpu_affinity.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/collectives/nccl/nccl_variables.h"
#include "hora/cuda/cuda_runtime.h"
#include "hora/cuda/launch_lock.h"
#include "hora/engine/lanes/gpu_backend_selection.h"
#include "hora/net/socket/network_interface.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

void Select(int index) {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  CallWithoutGil([&] { return engine->device().Select(index); });
}

// The launches of PyTorch's NCCL backend on one GPU. See ExternalLaunches in _core.pyi.
class ExternalLaunches {
 public:
  ExternalLaunches(const std::string& plugin_directory, int device)
      : runtime_(ValueOrRaise(OpenCuda(plugin_directory))),
        lock_(LaunchLock::Of(GpuIdentity(ValueOrRaise(runtime_->GetProperties(device)).uuid))),
        events_(std::make_shared<EventPool>(runtime_, device)) {}

  // The wait is bounded, because every wait of the lock's holder has a deadline.
  void Begin(std::uintptr_t stream) {
    const auto try_begin = [this] {
      const GilRelease release;
      return lock_->BeginExternal(Now() + std::chrono::milliseconds(100));
    };
    while (!try_begin()) {
      if (PyErr_CheckSignals() != 0) throw py::error_already_set();
    }
    const Status status = lock_->OrderAfterLastLaunch(*runtime_, StreamOf(stream));
    if (!status.ok()) lock_->EndExternal(*runtime_, nullptr);
    RaiseIfError(status);
  }

  void End(std::uintptr_t stream) {
    Result<EventPool::Lease> done = events_->Take();
    const Status status = done ? runtime_->Record(**done, StreamOf(stream)) : done.error();
    lock_->EndExternal(*runtime_, status.ok() ? std::move(*done) : nullptr);
    RaiseIfError(status);
  }

 private:
  static DeviceStream StreamOf(std::uintptr_t stream) { return {reinterpret_cast<void*>(stream)}; }

  std::shared_ptr<DeviceRuntime> runtime_;
  std::shared_ptr<LaunchLock> lock_;
  std::shared_ptr<EventPool> events_;
};

// PyTorch's NCCL backend also works where hora's own GPU support does not.
NetworkAssessment AssessNetworkOfGroup(int group) {
  const std::shared_ptr<Engine> engine = EngineOf(group);
  const GilRelease release;
  if (!engine->device().runtime()) return {.reason = "hora's CUDA plugin is unusable"};
  return engine->job().AssessOwnNetwork();
}

NetworkAssessment AssessNetworkOfHost(const std::vector<std::string>& interfaces, int ranks,
                                      const std::map<std::string, std::string>& environment) {
  const auto lookup = [&](const char* name) {
    return environment.contains(name) ? std::optional(environment.at(name)) : std::nullopt;
  };
  const CpuBudget budget{.cores = static_cast<int>(AllowedCores().count()) / ranks,
                         .local_ranks = ranks,
                         .quota = CpuQuota()};
  HostNetwork host{.backend = lookup("HORA_BACKEND").value_or("tcp"),
                   .local_ranks = ranks,
                   .cores = budget.OwnCores(),
                   .nccl = {NcclVariables(lookup)}};
  host.FindInterfaces(ChooseAddresses(interfaces, {}).value_or(std::vector<SocketAddress>()));
  return AssessNetwork(host);
}

void BindBackendSelection(py::module_& module) {
  py::class_<NetworkAssessment>(module, "NetworkAssessment")
      .def_readonly("favors_staging", &NetworkAssessment::favors_staging)
      .def_readonly("nccl_uses_tcp", &NetworkAssessment::nccl_uses_tcp)
      .def_readonly("reason", &NetworkAssessment::reason);
  module.def("assess_network_of_group", &AssessNetworkOfGroup, py::arg("group"));
  module.def("assess_network_of_host", &AssessNetworkOfHost, py::arg("interfaces"),
             py::arg("ranks"), py::arg("environment"));
  module.def(
      "log_nccl_between_hosts",
      [](int rank, bool staging_may_be_faster, bool is_partial) {
        LogNcclBetweenHosts(rank, {staging_may_be_faster, is_partial});
      },
      py::arg("rank"), py::arg("staging_may_be_faster"), py::arg("is_partial"));
}

}  // namespace

void BindDevice(py::module_& module) {
  BindBackendSelection(module);
  GilAcquire::CloseAtExit();
  py::class_<ExternalLaunches>(module, "ExternalLaunches")
      .def(py::init<const std::string&, int>(), py::arg("plugin_directory"), py::arg("device"))
      .def("begin", &ExternalLaunches::Begin, py::arg("stream"))
      .def("end", &ExternalLaunches::End, py::arg("stream"));
  module.def("gpu_identity", py::overload_cast<std::string_view>(&GpuIdentity), py::arg("uuid"));
  module.def("choose_device", &Select, py::arg("index"));
  module.def("chosen_device", [] { return CurrentEngine()->device().index(); });
  module.def(
      "set_cuda_callbacks",
      [](py::object current_stream, py::object allocate, py::object record, py::object empty_cache,
         py::object launch_needs) {
        GetCudaCallbacks() = {std::move(current_stream), std::move(allocate), std::move(record),
                              std::move(empty_cache), std::move(launch_needs)};
        if (HasEngine()) UseTorchAllocator(CurrentEngine()->device());
      },
      py::arg("current_stream"), py::arg("allocate"), py::arg("record"),
      py::arg("empty_cache") = py::none(), py::arg("launch_needs") = py::none());
}

}  // namespace hora::bindings
