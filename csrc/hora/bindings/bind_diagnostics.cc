// Bindings for metrics, pending operations, logging and the timeline.
#include <pybind11/stl.h>

#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/explanations.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/thread_waits.h"
#include "hora/collectives/shm/nontemporal_copy.h"
#include "hora/engine/rank_report.h"
#include "hora/engine/stall_log.h"
#include "hora/kernels/cpu_features.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

py::dict MetricValues() {
  py::dict values;
  for (const auto& [name, value] : SumOfCounters())
    values[py::str(name.data(), name.size())] = value;
  return values;
}

void SetGroupLabels(int group, std::string name, std::string desc) {
  const std::shared_ptr<Engine> engine = EngineOf(group);
  ProcessSet& set = engine->global();
  set.SetLabels({std::move(name), std::move(desc), set.labels().torch_nccl_route});
}

void SetTorchNcclRoute(int group, std::string route) {
  const std::shared_ptr<Engine> engine = EngineOf(group);
  GroupLabels labels = engine->global().labels();
  labels.torch_nccl_route = std::move(route);
  engine->global().SetLabels(std::move(labels));
}

py::list Pending() {
  const TimePoint now = Now();
  py::list operations;
  for (const auto& set : CurrentEngine()->Sets()) {
    for (const PendingOperation& each : set->queue().Pending()) {
      const double waited = Seconds(now - each.since);
      operations.append(py::make_tuple(set->id(), ToString(each.kind), each.name, waited));
    }
  }
  return operations;
}

py::dict TuningValues() {
  const Tuning tuning = CurrentEngine()->global().tuning();
  return py::dict(py::arg("fusion_threshold_bytes") = tuning.fusion_threshold_bytes,
                  py::arg("chunk_bytes") = tuning.chunk_bytes,
                  py::arg("small_allreduce_bytes") = tuning.small_allreduce_bytes,
                  py::arg("urgent_bytes") = tuning.urgent_bytes);
}

// Returns the kernels and the copy strategy selected for this CPU.
py::dict Processor() {
  const bool interleaved = FasterLineOrder() == LineOrder::kInterleavedPages;
  return py::dict(py::arg("kernels") = ToString(ActiveCpuLevel()),
                  py::arg("copies") = interleaved ? "interleaved pages" : "sequential");
}

void SetLevel(const std::string& name) {
  const std::optional<LogLevel> level = ParseLogLevel(name);
  if (!level) {
    Raise(Error(StatusCode::kInvalidArgument,
                "invalid log level '{}'; expected trace, debug, info, warning, error or off",
                name));
  }
  SetLogLevel(*level);
}

void StartTimeline(const std::string& path, bool mark_cycles, int process_set) {
  const std::shared_ptr<Engine> engine = EngineOf(process_set);
  CallWithoutGil([&] { return engine->timeline().Start(path, mark_cycles); });
}

void StopTimeline() {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  CallWithoutGil([&] { return engine->timeline().Stop(); });
}

}  // namespace

void BindDiagnostics(py::module_& module) {
  StallCallbacks::Instance().on_warning.store(&LogExplainedStall);
  module.def("metrics", &MetricValues);
  module.def("rank_report", &ReportOfThisRank, py::arg("is_complete") = false,
             py::call_guard<GilRelease>());
  module.def("set_group_labels", &SetGroupLabels, py::arg("group"), py::arg("name"),
             py::arg("desc"));
  module.def("set_torch_nccl_route", &SetTorchNcclRoute, py::arg("group"), py::arg("route"));
  module.def("report_fixed_shares", &ReportFixedShares);
  module.def("thread_wait_seconds", [] { return Seconds(ThreadWaitTime()); });
  module.def("set_wait_observer", &SetWaitObserver, py::arg("observer"));
  module.def("processor", &Processor);
  module.def("pending", &Pending);
  module.def("tuning", &TuningValues);
  module.def("set_log_level", &SetLevel, py::arg("level"));
  module.def("start_timeline", &StartTimeline, py::arg("path"), py::arg("mark_cycles") = false,
             py::arg("process_set") = 0);
  module.def("stop_timeline", &StopTimeline);
}

}  // namespace hora::bindings
