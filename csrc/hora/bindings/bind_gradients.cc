// Bindings for GradientCollector and its autograd hook.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>
#include <structmember.h>

#include <cstddef>
#include <memory>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/gradient_collector.h"
#include "hora/bindings/python/fastcall.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// The hook that autograd calls after accumulating a parameter's gradient. It runs hundreds of times
// per step, so it uses vectorcall and needs no argument tuple, dictionary or Python frame.
struct GradientHook {
  PyObject_HEAD vectorcallfunc call;
  std::shared_ptr<GradientCollector> collector;
  std::size_t index;
};

PyObject* CallHook(PyObject* self, PyObject* const*, std::size_t, PyObject*) {
  auto* hook = reinterpret_cast<GradientHook*>(self);
  return Guarded([&] {
    hook->collector->OnGradient(hook->index);
    return Py_NewRef(Py_None);
  });
}

void DeleteHook(PyObject* self) {
  PyTypeObject* type = Py_TYPE(self);
  std::destroy_at(&reinterpret_cast<GradientHook*>(self)->collector);
  type->tp_free(self);
  Py_DECREF(type);
}

PyTypeObject* HookType() {
  static PyMemberDef members[] = {
      {"__vectorcalloffset__", T_PYSSIZET, offsetof(GradientHook, call), READONLY, nullptr},
      {nullptr, 0, 0, 0, nullptr}};
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(DeleteHook)},
                                {Py_tp_call, reinterpret_cast<void*>(PyVectorcall_Call)},
                                {Py_tp_members, members},
                                {0, nullptr}};
  static PyTypeObject* const type =
      MakeType<GradientHook>("hora._core.GradientHook", slots,
                             Py_TPFLAGS_HAVE_VECTORCALL | Py_TPFLAGS_DISALLOW_INSTANTIATION);
  return type;
}

py::object MakeHook(std::shared_ptr<GradientCollector> collector, std::size_t index) {
  PyTypeObject* type = HookType();
  auto* hook = reinterpret_cast<GradientHook*>(type->tp_alloc(type, 0));
  if (hook == nullptr) throw py::error_already_set();
  hook->call = CallHook;
  std::construct_at(&hook->collector, std::move(collector));
  hook->index = index;
  return py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(hook));
}

std::shared_ptr<GradientCollector> MakeCollector(int reduce_op, double prescale, double postscale,
                                                 int process_set, int passes, py::object on_ready,
                                                 py::object on_overrun, py::object on_foreign) {
  CollectorOptions options{.op = {.process_set = process_set},
                           .passes = passes,
                           .on_ready = std::move(on_ready),
                           .on_overrun = std::move(on_overrun),
                           .on_foreign = std::move(on_foreign)};
  options.op.params.kind = OpKind::kAllreduce;
  options.op.params.reduce_op = static_cast<ReduceOp>(reduce_op);
  options.op.params.prescale = prescale;
  options.op.params.postscale = postscale;
  return std::make_shared<GradientCollector>(std::move(options));
}

}  // namespace

void BindGradients(py::module_& module) {
  using Collector = GradientCollector;
  py::class_<Collector, std::shared_ptr<Collector>>(module, "GradientCollector")
      .def(py::init(&MakeCollector), py::arg("reduce_op"), py::arg("prescale"),
           py::arg("postscale"), py::arg("process_set"), py::arg("passes"), py::arg("on_ready"),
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
      .def("has_modified", &Collector::HasModified)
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
      .def_readwrite("accumulates_only", &Collector::accumulates_only)
      .def_readwrite("on_gradient", &Collector::on_gradient);
}

}  // namespace hora::bindings
