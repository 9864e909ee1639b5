// Functions that register the parts of the `hora._core` module, one per topic.
#pragma once

#include <pybind11/pybind11.h>

namespace hora::bindings {

void BindBootstrap(pybind11::module_& module);
void BindC10d(pybind11::module_& module);
void BindCgroup(pybind11::module_& module);
void BindCodecs(pybind11::module_& module);
void BindConstants(pybind11::module_& module);
void BindDevice(pybind11::module_& module);
void BindDivision(pybind11::module_& module);
void BindGradients(pybind11::module_& module);
void BindHandle(pybind11::module_& module);
void BindEngine(pybind11::module_& module);
void BindProcessSets(pybind11::module_& module);
void BindNetwork(pybind11::module_& module);
void BindDiagnostics(pybind11::module_& module);
void BindHostMemory(pybind11::module_& module);
void BindMemory(pybind11::module_& module);
void BindP2p(pybind11::module_& module);
void BindOperations(pybind11::module_& module);
void BindParameterServer(pybind11::module_& module);
void BindReports(pybind11::module_& module);
void BindSymmetricMemory(pybind11::module_& module);
void BindTorchOps(pybind11::module_& module);

}  // namespace hora::bindings
