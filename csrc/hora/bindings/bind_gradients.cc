// Bindings for the classes that track and send gradients or search their graphs, and for Vote.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/gradients/gradient_collector.h"
#include "hora/bindings/gradients/gradient_records.h"
#include "hora/bindings/gradients/gradient_sender.h"
#include "hora/bindings/gradients/graph_search.h"
#include "hora/bindings/gradients/new_objects.h"
#include "hora/bindings/ops/vote.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Returns the hook that autograd calls after accumulating a parameter's gradient.
py::cpp_function MakeHook(const std::shared_ptr<GradientCollector>& collector, std::size_t index) {
  return py::cpp_function([collector, index](const py::args&) { collector->OnGradient(index); },
                          py::name("gradient_hook"));
}

void BindRecords(py::module_& module) {
  py::class_<GradientCounts>(module, "GradientCounts")
      .def_readonly("frozen", &GradientCounts::frozen)
      .def_readonly("of_frozen", &GradientCounts::of_frozen)
      .def_readonly("missing", &GradientCounts::missing)
      .def_readonly("sparse", &GradientCounts::sparse);
  py::class_<GradientRecords, std::shared_ptr<GradientRecords>>(module, "GradientRecords")
      .def(py::init())
      .def("holds", &GradientRecords::Holds)
      .def("count", &GradientRecords::Count)
      .def("present", &GradientRecords::Present)
      .def("gpu_signature", &GradientRecords::GpuSignature)
      .def("assigned", &GradientRecords::Assigned, py::arg("includes_modified"))
      .def("watch", &GradientRecords::Watch)
      .def("freed", &GradientRecords::Freed)
      .def("find_modified", &GradientRecords::FindModified)
      .def("remember", &GradientRecords::Remember)
      .def("changes", &GradientRecords::Changes, py::arg("accumulated") = py::none());
}

void BindSender(py::module_& module) {
  py::class_<CopyTask, std::shared_ptr<CopyTask>>(module, "CopyTask")
      .def("__call__", &CopyTask::Finish);
  py::enum_<Overlap>(module, "Overlap")
      .value("NONE", Overlap::kNone)
      .value("COPY", Overlap::kCopy)
      .value("IN_PLACE", Overlap::kInPlace);
  const auto make = [](std::shared_ptr<GradientRecords> records, py::handle options,
                       const py::kwargs& queries) {
    return std::make_shared<GradientSender>(std::move(records), OptionsOf(options),
                                            GradientQueries{.checksum = queries["checksum"],
                                                            .use_count = queries["use_count"],
                                                            .clone_all = queries["clone_all"],
                                                            .copy_all = queries["copy_all"],
                                                            .multiply_all = queries["multiply_all"],
                                                            .zero_all = queries["zero_all"],
                                                            .defer_copy = queries["defer_copy"]});
  };
  py::class_<GradientSender, std::shared_ptr<GradientSender>>(module, "GradientSender")
      .def(py::init(make), py::arg("records"), py::arg("options"))
      .def_property("keeps_layouts", &GradientSender::keeps_layouts,
                    &GradientSender::set_keeps_layouts)
      .def("set_weighted", &GradientSender::SetWeighted)
      .def("set_factor", &GradientSender::SetFactor)
      .def("set_holding", &GradientSender::SetHolding)
      .def("send_held", &GradientSender::SendHeld)
      .def("sent", &GradientSender::Sent)
      .def("multiplied", &GradientSender::Multiplied)
      .def("set_buckets", &GradientSender::SetBuckets)
      .def("set_route", &GradientSender::SetRoute)
      .def("send_remaining", &GradientSender::SendRemaining)
      .def("take", &GradientSender::Take)
      .def("flush", &GradientSender::Flush)
      .def("separate", &GradientSender::Separate)
      .def("is_sent", &GradientSender::IsSent)
      .def("copies", &GradientSender::Copies)
      .def("lost_copies", &GradientSender::LostCopies)
      .def("changed", &GradientSender::Changed)
      .def("checksum", &GradientSender::Checksum)
      .def("deliver", &GradientSender::Deliver)
      .def("discard", &GradientSender::Discard);
}

void BindCollector(py::module_& module) {
  const auto make = [](std::shared_ptr<GradientRecords> records,
                       std::shared_ptr<GradientSender> sender, const py::kwargs& callbacks) {
    return std::make_shared<GradientCollector>(
        std::move(records), std::move(sender),
        CollectorCallbacks{.on_first_pass = callbacks["on_first_pass"],
                           .on_first_ready = callbacks["on_first_ready"],
                           .on_ready = callbacks["on_ready"],
                           .on_further_pass = callbacks["on_further_pass"],
                           .on_foreign = callbacks["on_foreign"],
                           .on_unknown_pass = callbacks["on_unknown_pass"],
                           .is_last_hook = callbacks["is_last_hook"]});
  };
  const auto configure = [](GradientCollector& collector, int passes, bool counts_passes,
                            py::object on_gradient, py::object on_every_pass) {
    collector.Configure({.passes = passes,
                         .counts_passes = counts_passes,
                         .on_gradient = std::move(on_gradient),
                         .on_every_pass = std::move(on_every_pass)});
  };
  py::class_<GradientCollector, std::shared_ptr<GradientCollector>>(module, "GradientCollector")
      .def(py::init(make), py::arg("records"), py::arg("sender"))
      .def_property_readonly("lock", &GradientCollector::lock)
      .def("configure", configure, py::arg("passes"), py::arg("counts_passes"),
           py::arg("on_gradient"), py::arg("on_every_pass"))
      .def("open_pass", &GradientCollector::OpenPass, py::arg("may_send"))
      .def("close_pass", &GradientCollector::ClosePass)
      .def("set_parameter", &GradientCollector::SetParameter)
      .def("set_view", &GradientCollector::SetView)
      .def("hook", &MakeHook)
      .def("passes_left", &GradientCollector::PassesLeft)
      .def("ready_order", &GradientCollector::ready_order)
      .def("reset", &GradientCollector::Reset);
}

void BindSearches(py::module_& module) {
  py::class_<GraphSearch>(module, "GraphSearch")
      .def(py::init<py::type, py::int_>(), py::arg("parameter"), py::arg("parameter_bits"))
      .def("mask_of", &GraphSearch::MaskOf, py::arg("root"), py::arg("on_function"))
      .def("nodes", &GraphSearch::Nodes)
      .def_property_readonly("leaves", &GraphSearch::leaves)
      .def_property_readonly("has_plain_leaf", &GraphSearch::has_plain_leaf)
      .def_property_readonly("first_number", &GraphSearch::first_number);
  py::class_<NewObjects>(module, "NewObjects")
      .def(py::init<py::type>(), py::arg("kind"))
      .def("update", &NewObjects::Update)
      .def("__contains__", &NewObjects::Contains)
      .def("__call__", [](NewObjects& objects, std::string_view phase, py::handle /*info*/) {
        if (phase == "start") objects.Update();
      });
}

}  // namespace

void BindGradients(py::module_& module) {
  BindRecords(module);
  BindSender(module);
  BindCollector(module);
  BindSearches(module);
  py::class_<Vote>(module, "Vote")
      .def(py::init([](std::string name, std::string_view bits, py::handle options) {
        return std::make_unique<Vote>(std::move(name), bits, OptionsOf(options));
      }))
      .def("wait", &Vote::Wait);
}

}  // namespace hora::bindings
