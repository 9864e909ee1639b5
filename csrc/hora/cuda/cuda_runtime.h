// The DeviceRuntime for CUDA, backed by a plugin that is loaded on demand.
#pragma once

#include <memory>
#include <string>

#include "hora/base/result.h"
#include "hora/cuda/cuda_abi.h"
#include "hora/cuda/device_runtime.h"

namespace hora {

// Loads hora_cuda.so from `directory` and never unloads it. Returns kResource, with a remedy, if
// the plugin, the driver or a device is missing.
Result<std::shared_ptr<DeviceRuntime>> OpenCuda(const std::string& directory);

// Wraps a plugin's function table, which must stay valid until exit. A null table is an error.
// `where` is the plugin's path, for error messages.
Result<std::shared_ptr<DeviceRuntime>> MakeCudaRuntime(const hora_cuda* functions,
                                                       const std::string& where);

}  // namespace hora
