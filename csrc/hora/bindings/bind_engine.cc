// Bindings that start, abort and shut down the job's engine and the engines of standalone groups.
#include <pybind11/stl.h>

#include <cstdlib>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/wait.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/job_key.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/lost_results.h"
#include "hora/bindings/python/main_thread_stack.h"
#include "hora/bindings/python/signals.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/engine/start_engine.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

using Variables = std::map<std::string, std::string>;

// `timeout_s` overrides the configured start and stall timeouts of the standalone group. `defaults`
// has values for the environment variables that are not set.
Config ConfigOfGroup(double timeout_s, std::vector<int> ranks, const Variables& defaults) {
  Config config = ValueOrRaise(Config::From([&](const char* name) -> std::optional<std::string> {
    if (const char* value = std::getenv(name); value != nullptr && *value != '\0') return value;
    const auto found = defaults.find(name);
    if (found == defaults.end()) return std::nullopt;
    return found->second;
  }));
  config.stall_abort = config.start_timeout = FromSeconds(timeout_s);
  if (ranks == RankSet::AllOf(static_cast<int>(ranks.size())).ranks()) ranks.clear();
  config.group = {.global_ranks = std::move(ranks), .is_torch_group = true};
  config.group.timeout_advice =
      "give the group a longer timeout (timeout= of init_process_group or new_group)";
  return config;
}

// Blocks until the rendezvous completes. `check` is called meanwhile, and raises to cancel it.
Engine::Owner Start(StartOptions options, Config config, py::handle check) {
  options.stack = MainThreadStack;
  const CancellationScope cancellation([&] { return CheckPythonSignals(check); });
  Result<Engine::Owner> engine =
      WithoutGil([&] { return StartEngine(options, std::move(config)); });
  if (PyErr_Occurred() != nullptr) throw py::error_already_set();  // even if the engine has started
  if (!engine) Raise(engine.error());
  UseTorchAllocator((*engine)->device());
  return std::move(*engine);
}

int DeriveGroup(int parent, std::uint64_t key, const std::vector<int>& job_ranks, double timeout_s,
                std::vector<int> global_ranks, const Variables& defaults) {
  if (global_ranks.size() != job_ranks.size()) {
    throw py::value_error("derive_group: global_ranks needs one entry per rank");
  }
  Config config = ConfigOfGroup(timeout_s, std::move(global_ranks), defaults);
  const std::shared_ptr<Engine> source = EngineOf(parent);
  Result<Engine::Owner> derived;
  CallInterruptibly([&] { derived = source->Derive(key, job_ranks, std::move(config)); });
  Engine::Owner engine = ValueOrRaise(std::move(derived));
  UseTorchAllocator(engine->device());
  return InstallGroup(std::move(engine));
}

std::vector<int> HostsOfJob(int group) {
  const HostLayout& layout = EngineOf(group)->job_layout();
  std::vector<int> hosts;
  for (int rank = 0; rank < layout.size(); ++rank) hosts.push_back(layout.host_of(rank));
  return hosts;
}

void ShutDown(std::shared_ptr<Engine> engine) {
  if (engine == nullptr) return;
  // Releases the GIL, which engine threads take to allocate GPU outputs.
  CallInterruptibly([&] {
    // Leak the engine if a stuck thread still uses it.
    if (!engine->Shutdown().ok()) static_cast<void>(new std::shared_ptr<Engine>(engine));
    engine.reset();
  });
  ReleaseFinishedOrphans();
}

void Abort(std::shared_ptr<Engine> engine, const std::string& message, bool is_exit) {
  const GilRelease release;
  const Status cause(StatusCode::kPeerFailed, message);
  const RankSet self = RankSet::Of(engine->global().global_ranks().Of(engine->topology().rank));
  engine->Abort(is_exit ? cause.WithReason(ErrorReason::kPeerExited, self) : cause);
}

// Returns LostResults, which also covers removed sets. Propagates exceptions from signal handlers.
Status WaitForDevice(Engine& engine) {
  if (!engine.device().index()) return Status::Ok();
  for (const std::shared_ptr<ProcessSet>& set : engine.Sets()) {
    while (!WithoutGil([&] { return set->WaitForDevice(Now() + kSignalCheckInterval); })) {
      if (PyErr_CheckSignals() != 0) throw py::error_already_set();
    }
  }
  return LostResults();
}

// Engine::Shutdown also waits for the GPU, but does not tell the peers about an interruption.
void ShutDownJob() {
  SetPythonJob({});
  std::shared_ptr<Engine> engine = RemoveEngine();
  if (engine == nullptr) return;
  try {
    static_cast<void>(WaitForDevice(*engine));
  } catch (const py::error_already_set&) {
    SuppressLostResultsErrors();
    const int rank = engine->topology().rank;
    Abort(engine, fmt::format("rank {} was interrupted during its shutdown", rank), true);
    ShutDown(std::move(engine));
    throw;
  }
  ShutDown(std::move(engine));
  RaiseScheduledLostResultsError();
}

void WaitForReturnedCalls(int group, double seconds) {
  const std::shared_ptr<ProcessSet> set = EngineOf(group)->Find(0).value();
  CallInterruptibly([&] { set->WaitForReturnedCalls(Now() + FromSeconds(seconds)); });
}

// Returns false if operations are still pending after `seconds`.
bool WaitForGpu(int group, double seconds) {
  const std::shared_ptr<Engine> engine = EngineOf(group);
  if (!engine->device().index()) return true;
  Status status;
  CallInterruptibly([&] { status = engine->global().WaitUntilIdle(Now() + FromSeconds(seconds)); });
  if (status.code() == StatusCode::kTimeout) return false;
  RaiseIfError(status);
  return true;
}

void BindGroups(py::module_& module) {
  module.def("wait_for_returned_calls", &WaitForReturnedCalls, py::arg("group"),
             py::arg("seconds"));
  module.def(
      "join_group",
      [](const Topology& topology, std::string rendezvous, py::bytes key, int listen_fd,
         std::string store, std::string job_id, std::vector<std::string> interfaces, double timeout,
         std::vector<int> global_ranks, const Variables& defaults, py::object check) {
        if (std::ssize(global_ranks) != topology.size)
          throw py::value_error("join_group: global_ranks needs one entry per rank");
        // Programs create many groups that carry little or no data, hence kOnAccess.
        StartOptions options{
            .topology = topology,
            .endpoint = {.rendezvous = std::move(rendezvous),
                         .store = std::move(store),
                         .credentials = {.job_id = std::move(job_id), .key = KeyFrom(key)}},
            .listen_fd = listen_fd,
            .interfaces = std::move(interfaces),
            .commit = Commit::kOnAccess};
        Config config = ConfigOfGroup(timeout, std::move(global_ranks), defaults);
        return InstallGroup(Start(std::move(options), std::move(config), check));
      },
      py::arg("topology"), py::arg("rendezvous"), py::arg("key"), py::arg("listen_fd"),
      py::arg("store"), py::arg("job_id"), py::arg("interfaces"), py::arg("timeout"),
      py::arg("global_ranks"), py::arg("defaults") = Variables(), py::arg("check") = py::none());
  module.def("derive_group", &DeriveGroup, py::arg("parent"), py::arg("key"), py::arg("job_ranks"),
             py::arg("timeout"), py::arg("global_ranks"), py::arg("defaults"));
  module.def("hosts_of_job", &HostsOfJob, py::arg("group"));
  module.def(
      "ranks_sharing_cores", [](int group) { return EngineOf(group)->ranks_sharing_cores(); },
      py::arg("group") = 0);
  module.def("mark_background_thread", &MarkBackgroundThread);
  module.def(
      "check_peers", [](int group) { RaiseIfError(EngineOf(group)->global().peer_loss()); },
      py::arg("group"));
  module.def("wait_for_gpu", &WaitForGpu, py::arg("group"), py::arg("seconds"));
  module.def(
      "set_group_timeout",
      [](int group, double seconds) { EngineOf(group)->SetTimeout(FromSeconds(seconds)); },
      py::arg("group"), py::arg("seconds"));
  module.def(
      "leave_group",
      [](int group) {
        std::shared_ptr<Engine> engine = RemoveGroup(group);
        ResetAutoNames(group);
        ShutDown(std::move(engine));
      },
      py::arg("group"));
  module.def(
      "abort_group",
      [](int group, const std::string& message, bool is_exit) {
        Abort(EngineOf(group), message, is_exit);
      },
      py::arg("group"), py::arg("message"), py::arg("is_exit") = false);
  module.def(
      "disable_containment", [](int group) { EngineOf(group)->DisableContainment(); },
      py::arg("group") = 0);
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
         py::handle check, bool is_recovery, std::vector<int> hosts) {
        if (HasEngine()) return;
        ResetLostResultsErrors();
        StartOptions options{
            .topology = topology,
            .endpoint = {.rendezvous = std::move(rendezvous),
                         .store = std::move(store),
                         .credentials = {.job_id = std::move(job_id), .key = KeyFrom(key)}},
            .listen_fd = listen_fd,
            .interfaces = std::move(interfaces),
            .is_recovery = is_recovery};
        InstallEngine(Start(std::move(options), ValueOrRaise(Config::FromEnvironment()), check));
        SetPythonJob({.engine = CurrentEngine(), .hosts = std::move(hosts)});
      },
      py::arg("topology"), py::arg("rendezvous"), py::arg("key"), py::arg("listen_fd"),
      py::arg("store") = "", py::arg("job_id") = "",
      py::arg("interfaces") = std::vector<std::string>(), py::arg("check") = py::none(),
      py::arg("is_recovery") = false, py::arg("hosts") = std::vector<int>());
  module.def("enable_async_completion", [](py::object tracker) {
    ResetLostResultsErrors(std::move(tracker));
    CurrentEngine()->device().SetLostResultsHandler(
        {.is_active = AllowAsyncCompletion, .report = ScheduleLostResultsError});
  });
  module.def("shutdown", &ShutDownJob);
  module.def("wait_for_device", [] { RaiseIfError(WaitForDevice(*CurrentEngine())); });
  module.def("check_gpu_results", [] { RaiseIfError(LostResults()); });
  module.def(
      "abort",
      [](const std::string& message) {
        SuppressLostResultsErrors();
        if (HasEngine()) Abort(CurrentEngine(), message, /*is_exit=*/true);
      },
      py::arg("message"));
  BindGroups(module);
  module.def("failed_rank", [] { return HasEngine() ? CurrentEngine()->failed_rank() : -1; });
  module.def("is_initialized", &HasEngine);
  module.def("topology", [] { return CurrentEngine()->topology(); });
}

}  // namespace hora::bindings
