// A replacement for hora's CUDA plugin whose device memory is host memory, to measure staging
// without a GPU. The calling thread makes each copy at once, so all events are always complete.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "hora/cuda/cuda_abi.h"

static int Fail(hora_cuda_error* error, const char* text) {
  snprintf(error->text, sizeof(error->text), "%s", text);
  return 1;
}

static int Describe(char* text, size_t bytes, int32_t* devices, hora_cuda_error* error) {
  snprintf(text, bytes, "a GPU in host memory");
  *devices = 1;
  return 0;
}

static int GetProperties(int32_t device, hora_cuda_properties* properties, hora_cuda_error* error) {
  snprintf(properties->name, sizeof(properties->name), "host memory");
  snprintf(properties->uuid, sizeof(properties->uuid), "process %d", (int)getpid());
  return 0;
}

static int MakeCurrent(int32_t device, hora_cuda_error* error) { return 0; }

static int Current(int32_t* device, hora_cuda_error* error) {
  *device = 0;
  return 0;
}

static int Allocate(size_t bytes, void** memory, hora_cuda_error* error) {
  return posix_memalign(memory, 64, bytes) == 0 ? 0 : Fail(error, "out of memory");
}

static int AllocateDevice(int32_t device, size_t bytes, void** memory, hora_cuda_error* error) {
  return Allocate(bytes, memory, error);
}

static int CreateEvent(int32_t device, void** event, hora_cuda_error* error) {
  return Allocate(1, event, error);
}

static int CreateStream(int32_t device, int32_t urgent, void** stream, hora_cuda_error* error) {
  return Allocate(1, stream, error);
}

static int Order(void* first, void* second, hora_cuda_error* error) { return 0; }

static int IsCapturing(void* stream, int32_t* capturing, hora_cuda_error* error) {
  *capturing = 0;
  return 0;
}

static void ExchangeCaptureMode(int32_t* mode) {}

static int IsDone(void* event, int32_t* done, hora_cuda_error* error) {
  *done = 1;
  return 0;
}

static int Copy(void* to, const void* from, size_t bytes, void* stream, hora_cuda_error* error) {
  memmove(to, from, bytes);
  return 0;
}

static int CopyMany(const hora_cuda_segment* segments, size_t count,
                    const hora_cuda_element* element, void* stream, hora_cuda_error* error) {
  if (element->scale != 1 || element->divisor != 1) return Fail(error, "cannot scale a copy");
  for (size_t i = 0; i < count; ++i) {
    memmove(segments[i].to, segments[i].from, segments[i].elements * element->bytes);
  }
  return 0;
}

static int Fill(void* to, const void* element, size_t element_bytes, uint64_t count, void* stream,
                hora_cuda_error* error) {
  for (uint64_t i = 0; i < count; ++i) {
    memcpy((char*)to + i * element_bytes, element, element_bytes);
  }
  return 0;
}

const hora_cuda* hora_cuda_get(void) {
  static const hora_cuda functions = {
      .abi = HORA_CUDA_ABI,
      .describe = Describe,
      .get_properties = GetProperties,
      .make_current = MakeCurrent,
      .current = Current,
      .create_stream = CreateStream,
      .destroy_stream = free,
      .create_event = CreateEvent,
      .destroy_event = free,
      .record = Order,
      .wait = Order,
      .is_capturing = IsCapturing,
      .exchange_capture_mode = ExchangeCaptureMode,
      .is_done = IsDone,
      .allocate_device = AllocateDevice,
      .free_device = free,
      .allocate_pinned = Allocate,
      .free_pinned = free,
      .copy = Copy,
      .copy_many = CopyMany,
      .fill = Fill,
  };
  return &functions;
}
