// Bindings for GradientCollector, its autograd hook, and Vote.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/gradient_collector.h"
#include "hora/bindings/ops/vote.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Returns the hook that autograd calls after accumulating a parameter's gradient.
py::cpp_function MakeHook(const std::shared_ptr<GradientCollector>& collector, std::size_t index) {
  return py::cpp_function([collector, index](const py::args&) { collector->OnGradient(index); },
                          py::name("gradient_hook"));
}

std::shared_ptr<GradientCollector> MakeCollector(py::handle options, int passes,
                                                 py::object on_ready, py::object on_overrun,
                                                 py::object on_foreign) {
  return std::make_shared<GradientCollector>(CollectorOptions{.op = OptionsOf(options),
                                                              .passes = passes,
                                                              .on_ready = std::move(on_ready),
                                                              .on_overrun = std::move(on_overrun),
                                                              .on_foreign = std::move(on_foreign)});
}

}  // namespace

void BindGradients(py::module_& module) {
  using Collector = GradientCollector;
  py::class_<Collector, std::shared_ptr<Collector>>(module, "GradientCollector")
      .def(py::init(&MakeCollector), py::arg("options"), py::arg("passes"), py::arg("on_ready"),
           py::arg("on_overrun"), py::arg("on_foreign"))
      .def("add", &Collector::Add)
      .def("hook", &MakeHook)
      .def("exchange", &Collector::Exchange)
      .def("holds", &Collector::Holds)
      .def("set_key", &Collector::SetKey)
      .def("set_direct", &Collector::SetDirect)
      .def("set_view", &Collector::SetView)
      .def("view", &Collector::ViewOf)
      .def("set_passes", &Collector::SetPasses)
      .def("submit", &Collector::Submit)
      .def("wait", &Collector::Wait)
      .def("reduce_all", &Collector::ReduceAll)
      .def("failures", &Collector::Failures)
      .def("modified", &Collector::Modified)
      .def("remember", &Collector::Remember)
      .def("changes", &Collector::Changes)
      .def("frozen", &Collector::Frozen)
      .def("mark_changed", &Collector::MarkReduced)
      .def("expect", &Collector::Expect)
      .def("reclaim", &Collector::Reclaim, py::arg("indices") = py::none())
      .def("is_in_flight", &Collector::IsInFlight)
      .def("passes_left", &Collector::PassesLeft)
      .def("forget", &Collector::Forget)
      .def("reset_unsubmitted", &Collector::ResetUnsubmitted)
      .def_property_readonly("passes", &Collector::passes)
      .def_property_readonly("has_pending", &Collector::has_pending)
      .def_readwrite("reduced", &Collector::reduced)
      .def_readwrite("early", &Collector::early)
      .def_readwrite("uses_buckets", &Collector::uses_buckets)
      .def_readwrite("accumulates_only", &Collector::accumulates_only)
      .def_readwrite("on_gradient", &Collector::on_gradient);
  py::class_<Vote>(module, "Vote")
      .def(py::init([](std::string name, std::string_view bits, py::handle options) {
        return std::make_unique<Vote>(std::move(name), bits, OptionsOf(options));
      }))
      .def("wait", &Vote::Wait);
}

}  // namespace hora::bindings
