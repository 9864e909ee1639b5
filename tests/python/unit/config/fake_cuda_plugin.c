// A fake CUDA plugin, compiled against the real plugin's header. The second device is a MIG slice.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "hora/cuda/cuda_abi.h"
static int describe(char* text, size_t bytes, int32_t* devices, hora_cuda_error* error) {
  snprintf(text, bytes, "CUDA 13.0, driver 13.1");
  *devices = DEVICES;
  snprintf(error->text, sizeof(error->text), "driver unavailable");
  return DEVICES < 0;
}
static int get_properties(int32_t device, hora_cuda_properties* out, hora_cuda_error* error) {
  snprintf(out->name, sizeof(out->name), device ? "Chip MIG 1g.18gb" : "Chip");
  snprintf(out->uuid, sizeof(out->uuid), "GPU-%d", device);
  out->compute_major = 9, out->compute_minor = device;
  out->memory_bytes = 141ull << 30;
  return 0;
}
static int create_stream(int32_t device, int32_t urgent, void** stream, hora_cuda_error* error) {
  return 0;
}
static int allocate(int32_t device, size_t bytes, void** memory, hora_cuda_error* error) {
  return (*memory = calloc(1, bytes)) == NULL;
}
static int copy(void* to, const void* from, size_t bytes, void* stream, hora_cuda_error* error) {
  return memcpy(to, from, bytes) == NULL;
}
static int fill(void* to, const void* from, size_t bytes, uint64_t count, void* stream,
                hora_cuda_error* error) {
#ifdef LAUNCH_STATUS
  snprintf(error->text, sizeof(error->text), "invalid kernel image");
  return LAUNCH_STATUS;
#endif
  return copy(to, from, bytes, stream, error);
}
static const hora_cuda table = {.abi = ABI,
                                .describe = describe,
                                .get_properties = get_properties,
                                .create_stream = create_stream,
                                .allocate_device = allocate,
                                .copy = copy,
                                .fill = fill};
const hora_cuda* hora_cuda_get(void) { return &table; }
