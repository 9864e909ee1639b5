// Bindings that add, remove and flush process sets and access their compression residuals.
#include <pybind11/stl.h>

#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/signals.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::vector<Engine::SetPlan> Plan(const std::vector<std::vector<int>>& sets) {
  return ValueOrRaise(CurrentEngine()->PlanProcessSets(sets));
}

int Add(const Engine::SetPlan& plan) {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  Result<int> id;
  CallInterruptibly([&] { id = engine->AddProcessSet(plan); });
  return ValueOrRaise(std::move(id));
}

void Remove(int id) {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  Status status;
  CallInterruptibly([&] { status = engine->RemoveProcessSet(id); });
  RaiseIfError(status);
}

// Creates no Python object under the store's lock: a garbage collection could free other residuals.
py::list GetResiduals(int id, const std::string& prefix) {
  std::vector<std::tuple<std::string, std::uint32_t, std::string>> copies;
  SetOrRaise(id)->error_feedback().ForEach(
      [&](const std::string& name, std::uint32_t tensor, std::span<float> residual) {
        if (!name.starts_with(prefix)) return;
        const auto* bytes = reinterpret_cast<const char*>(residual.data());
        copies.emplace_back(name, tensor, std::string(bytes, bytes + residual.size_bytes()));
      });
  py::list all;
  for (auto& [name, tensor, bytes] : copies) {
    all.append(py::make_tuple(name, tensor, py::bytes(std::string(std::move(bytes)))));
  }
  return all;
}

void SetResidual(int id, const std::string& name, std::uint32_t tensor, const py::buffer& values) {
  const py::buffer_info info = values.request();
  const auto bytes = static_cast<std::size_t>(info.size * info.itemsize);
  const std::span<float> residual =
      SetOrRaise(id)->error_feedback().Of(name, tensor, bytes / sizeof(float));
  std::memcpy(residual.data(), info.ptr, residual.size_bytes());
}

// A copy of one operation's residuals, with which the operation can be undone.
class SavedResiduals {
 public:
  void Save(int id, std::string name) {
    const std::shared_ptr<ProcessSet> set = SetOrRaise(id);
    set->error_feedback().Save(name, snapshot_);
    set_ = set;
    name_ = std::move(name);
  }

  void Restore() const {
    if (const auto set = set_.lock()) set->error_feedback().Restore(name_, snapshot_);
  }

  void Zero() {
    for (std::vector<float>& residual : snapshot_) residual.assign(residual.size(), 0.0F);
  }

  py::list Values() const {
    py::list values;
    for (const std::span<const float> residual : snapshot_) {
      const auto* bytes = reinterpret_cast<const char*>(residual.data());
      values.append(py::bytes(bytes, residual.size_bytes()));
    }
    return values;
  }

 private:
  std::weak_ptr<ProcessSet> set_;
  std::string name_;
  ErrorFeedbackStore::Snapshot snapshot_;
};

}  // namespace

void BindProcessSets(py::module_& module) {
  py::class_<Engine::SetPlan>(module, "ProcessSetPlan");
  module.def("plan_process_sets", &Plan, py::arg("sets"));
  module.def("add_process_set", &Add, py::arg("plan"));
  module.def("remove_process_set", &Remove, py::arg("process_set"));
  module.def(
      "flush", [](int id) { SetOrRaise(id)->Flush(); }, py::arg("process_set") = 0);
  module.def("compression_errors", &GetResiduals, py::arg("process_set"), py::arg("prefix"));
  module.def("set_compression_errors", &SetResidual, py::arg("process_set"), py::arg("name"),
             py::arg("tensor"), py::arg("values"));
  module.def(
      "free_compression_errors",
      [](int id, const std::string& prefix) { SetOrRaise(id)->error_feedback().Free(prefix); },
      py::arg("process_set"), py::arg("prefix"));
  py::class_<SavedResiduals>(module, "SavedResiduals")
      .def(py::init())
      .def("save", &SavedResiduals::Save, py::arg("process_set"), py::arg("name"))
      .def("restore", &SavedResiduals::Restore)
      .def("zero", &SavedResiduals::Zero)
      .def("values", &SavedResiduals::Values);
  module.def("process_sets", [] { return CurrentEngine()->RanksOfSets(); });
}

}  // namespace hora::bindings
