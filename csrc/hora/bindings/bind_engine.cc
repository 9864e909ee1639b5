#include <dlfcn.h>
#include <pybind11/stl.h>

#include <chrono>
#include <filesystem>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/engine_registry.h"
#include "hora/bindings/job_key.h"
#include "hora/bindings/ops/auto_name.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/bindings/without_gil.h"
#include "hora/engine/job_config.h"
#include "hora/membership/job_group.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Where a rank meets the others, and what it shows them.
struct Meet {
  std::string rendezvous;
  py::bytes key;
  int listen_fd = -1;
  std::string store;
  std::string job_id;
  std::vector<std::string> interfaces;
  py::handle check;  // raises when they would wait in vain
};

// Plugins are installed beside it.
std::string DirectoryOfThisModule() {
  Dl_info info;
  if (dladdr(reinterpret_cast<void*>(&DirectoryOfThisModule), &info) == 0) return "";
  return std::filesystem::path(info.dli_fname).parent_path();
}

// One host's ranks meet at a Unix socket, those of several hosts at a store.
Result<JobGroup> Form(const Topology& topology, const Config& config, const Meet& meet) {
  const JobKey key = KeyFrom(meet.key);
  if (!meet.store.empty()) {
    JobGroupOptions options = JobGroupOptionsOf(topology, config, meet.store);
    options.credentials = {.job_id = meet.job_id, .key = key};
    options.interfaces = meet.interfaces;
    const GilRelease release;
    return FormJobGroup(options);
  }
  const HostGroupOptions options{.rank = topology.rank,
                                 .size = topology.size,
                                 .rendezvous = meet.rendezvous,
                                 .key = key,
                                 .listen_fd = meet.listen_fd,
                                 .tunables = TunablesOf(config),
                                 .timeout = config.start_timeout};
  const GilRelease release;
  Result<HostGroup> group = FormHostGroup(options);
  if (!group) return Fail(std::move(group.error()));
  return JobGroup::OnOneHost(std::move(*group));
}

Duration FromSeconds(double seconds) {
  return std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds));
}

// Blocks until all ranks have met. `timeout`: in place of the configured limits, in seconds.
Engine::Owner Start(const Topology& topology, const Meet& meet, std::optional<double> timeout) {
  Result<Config> config = Config::FromEnvironment();
  if (!config) Raise(config.error());
  if (config->network.plugin_directory.empty()) {
    config->network.plugin_directory = DirectoryOfThisModule();
  }
  if (timeout) config->stall_abort = config->start_timeout = FromSeconds(*timeout);
  SetLogLevel(config->log_level);
  const CancellationScope interruptible([&] { return CheckPythonSignals(meet.check); });
  Result<JobGroup> group = Form(topology, *config, meet);
  if (!group) Raise(group.error());
  Result<Engine::Owner> engine = Fail(Status());
  {
    const GilRelease release;
    engine = Engine::Start(topology, *config, std::move(*group));
  }
  if (PyErr_Occurred() != nullptr) throw py::error_already_set();  // also in the last moment
  if (!engine) Raise(engine.error());
  if (GetCudaCallbacks().allocate) (*engine)->device().SetAllocator(ResultAllocator(), EmptyCache);
  return std::move(*engine);
}

void Init(const Topology& topology, const Meet& meet) {
  if (!HasEngine()) InstallEngine(Start(topology, meet, std::nullopt));
}

void Leave(std::shared_ptr<Engine> engine) {
  if (engine == nullptr) return;
  {
    const GilRelease release;  // for results on a GPU, threads of the engine take it
    // A thread that is stuck in it still uses it.
    if (!engine->Shutdown().ok()) static_cast<void>(new std::shared_ptr<Engine>(engine));
    engine.reset();
  }
  ReleaseFinishedOrphans();
}

void Abort(std::shared_ptr<Engine> engine, const std::string& message) {
  const GilRelease release;
  engine->Abort(Status(StatusCode::kPeerFailed, message));
}

void BindGroups(py::module_& module) {
  module.def(
      "join_group",
      [](const Topology& topology, std::string rendezvous, py::bytes key, int listen_fd,
         std::string store, std::string job_id, std::vector<std::string> interfaces,
         double timeout) {
        const Meet meet{.rendezvous = std::move(rendezvous),
                        .key = std::move(key),
                        .listen_fd = listen_fd,
                        .store = std::move(store),
                        .job_id = std::move(job_id),
                        .interfaces = std::move(interfaces)};
        return InstallGroup(Start(topology, meet, timeout));
      },
      py::arg("topology"), py::arg("rendezvous"), py::arg("key"), py::arg("listen_fd"),
      py::arg("store"), py::arg("job_id"), py::arg("interfaces"), py::arg("patience"));
  module.def(
      "set_patience",
      [](int group, double seconds) { EngineOf(group)->SetTimeout(FromSeconds(seconds)); },
      py::arg("group"), py::arg("seconds"));
  module.def(
      "leave_group",
      [](int group) {
        Leave(RemoveGroup(group));
        ResetAutoNames(group);
      },
      py::arg("group"));
  module.def(
      "abort_group", [](int group, const std::string& message) { Abort(EngineOf(group), message); },
      py::arg("group"), py::arg("message"));
}

}  // namespace

void BindEngine(py::module_& module) {
  py::class_<Topology>(module, "Topology")
      .def(py::init<int, int, int, int, int, int>(), py::arg("rank"), py::arg("size"),
           py::arg("local_rank"), py::arg("local_size"), py::arg("cross_rank"),
           py::arg("cross_size"))
      .def_readonly("rank", &Topology::rank)
      .def_readonly("size", &Topology::size)
      .def_readonly("local_rank", &Topology::local_rank)
      .def_readonly("local_size", &Topology::local_size)
      .def_readonly("cross_rank", &Topology::cross_rank)
      .def_readonly("cross_size", &Topology::cross_size);
  module.def(
      "init",
      [](const Topology& topology, std::string rendezvous, py::bytes key, int listen_fd,
         std::string store, std::string job_id, std::vector<std::string> interfaces,
         py::handle check) {
        Init(topology, {.rendezvous = std::move(rendezvous),
                        .key = std::move(key),
                        .listen_fd = listen_fd,
                        .store = std::move(store),
                        .job_id = std::move(job_id),
                        .interfaces = std::move(interfaces),
                        .check = check});
      },
      py::arg("topology"), py::arg("rendezvous"), py::arg("key"), py::arg("listen_fd"),
      py::arg("store") = "", py::arg("job_id") = "",
      py::arg("interfaces") = std::vector<std::string>(), py::arg("check") = py::none());
  module.def("shutdown", [] { Leave(RemoveEngine()); });
  module.def(
      "abort",
      [](const std::string& message) {
        if (HasEngine()) Abort(CurrentEngine(), message);
      },
      py::arg("message"));
  BindGroups(module);
  module.def("failed_rank", [] { return HasEngine() ? CurrentEngine()->failed_rank() : -1; });
  module.def("is_initialized", &HasEngine);
  module.def("topology", [] { return CurrentEngine()->topology(); });
}

}  // namespace hora::bindings
