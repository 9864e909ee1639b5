// Functions shared between the plugin's source files. cuda_abi.h documents the entry points.
#pragma once

#include <cstddef>
#include <cstdint>

#include "hora/cuda/cuda_abi.h"

namespace hora {

// Unless the cudaError_t `code` is success, writes the failed operation `what`, CUDA's message and
// the device to `error`. Returns `code`.
int ReportCudaError(int code, const char* what, hora_cuda_error* error);
// Writes `why` to `error` and returns cudaErrorInvalidValue.
int ReportInvalidArgument(const char* why, hora_cuda_error* error);

int CopyMany(const hora_cuda_segment* segments, std::size_t count, const hora_cuda_element* element,
             void* stream, hora_cuda_error* error);
int Fill(void* to, const void* element, std::size_t element_bytes, std::uint64_t count,
         void* stream, hora_cuda_error* error);

}  // namespace hora
