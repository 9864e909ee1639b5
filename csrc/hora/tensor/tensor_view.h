// A non-owning view of a dense, row-major tensor.
#pragma once

#include <cstddef>
#include <span>

#include "hora/tensor/device.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/shape.h"

namespace hora {

// The owner must keep the memory alive and at the same address while the view is in use.
struct TensorView {
  std::byte* data = nullptr;
  DType dtype = DType::kUInt8;
  Device device;
  Shape shape;

  std::size_t nbytes() const {
    return static_cast<std::size_t>(shape.num_elements()) * SizeOf(dtype);
  }
  std::span<std::byte> bytes() const { return {data, nbytes()}; }
};

}  // namespace hora
