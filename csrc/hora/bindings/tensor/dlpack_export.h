// Zero-copy export of engine memory to Python through DLPack.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <memory>
#include <span>

#include "hora/tensor/device.h"

namespace hora::bindings {

// Implements __dlpack__: returns a capsule with a 1-D uint8 tensor over `bytes`. `owner` is
// released on whichever thread drops the last tensor over the memory.
pybind11::object ExportDLPack(std::shared_ptr<const void> owner, std::span<std::byte> bytes,
                              const Device& device = {});
// Implements __dlpack_device__.
pybind11::tuple DLPackDevice(const Device& device);

}  // namespace hora::bindings
