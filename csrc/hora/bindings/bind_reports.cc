// Bindings that collect the reports of the ranks of a job.
#include <pybind11/stl.h>

#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/bindings/bind.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/main_thread_stack.h"
#include "hora/bindings/python/signals.h"
#include "hora/membership/reporting/collect.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

py::list CollectReportTuples(double timeout_s, bool stacks,
                             const std::optional<std::vector<std::string>>& sockets) {
  const CollectOptions options{.timeout = FromSeconds(timeout_s), .with_stacks = stacks};
  Result<std::vector<CollectedReport>> reports;
  CallInterruptibly(
      [&] { reports = sockets ? CollectReports(*sockets, options) : CollectReports(options); });
  py::list tuples;
  if (!reports && sockets) Raise(reports.error());
  if (!reports) return tuples;
  for (const CollectedReport& each : *reports) {
    tuples.append(py::make_tuple(each.rank, ToString(each.state), each.pid, py::bytes(each.host),
                                 py::bytes(each.json), py::bytes(each.stack)));
  }
  return tuples;
}

std::optional<std::string> StatusSetDefault(int rank, std::string key, std::string value,
                                            double ttl_s, double timeout_s) {
  const GilRelease release;
  Result<std::string> stored = SetDefaultAt(rank, std::move(key), std::move(value),
                                            FromSeconds(ttl_s), FromSeconds(timeout_s));
  return stored ? std::optional(std::move(*stored)) : std::nullopt;
}

}  // namespace

void BindReports(py::module_& module) {
  PrepareMainThreadStack();
  module.def("collect_reports", &CollectReportTuples, py::arg("timeout_s"), py::arg("stacks"),
             py::arg("sockets") = py::none());
  module.def("status_setdefault", &StatusSetDefault, py::arg("rank"), py::arg("key"),
             py::arg("value"), py::arg("ttl_s"), py::arg("timeout_s"));
}

}  // namespace hora::bindings
