/* The C interface of hora_cuda.so, which holds the CUDA runtime and hora's kernels. The core does
   not link against CUDA, so one wheel serves machines with and without it. The plugin exports only
   `hora_cuda_get`. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define HORA_CUDA_ABI 3u

typedef struct hora_cuda_error {
  char text[512]; /* NUL-terminated after a failed call */
  int32_t lost;   /* sticky error: this process cannot use the device again */
} hora_cuda_error;

typedef struct hora_cuda_properties {
  char name[256];
  char uuid[64];
  int32_t compute_major, compute_minor;
  uint64_t memory_bytes;
} hora_cuda_properties;

typedef struct hora_cuda_segment {
  const void* from;
  void* to;
  uint64_t elements;
} hora_cuda_segment;

/* Mirrors ElementCopy in device_runtime.h. `dtype` is a DType value. */
typedef struct hora_cuda_element {
  uint8_t dtype;
  uint8_t bytes; /* of one element */
  int32_t divisor;
  double scale;
} hora_cuda_element;

/* Functions return 0 on success, and otherwise fill in the error. Streams and events are
   cudaStream_t and cudaEvent_t. */
typedef struct hora_cuda {
  uint32_t abi;
  int (*describe)(char* text, size_t bytes, int32_t* devices, hora_cuda_error*);
  int (*get_properties)(int32_t device, hora_cuda_properties*, hora_cuda_error*);
  int (*make_current)(int32_t device, hora_cuda_error*);
  int (*current)(int32_t* device, hora_cuda_error*); /* -1: the thread has none */

  int (*create_stream)(int32_t device, int32_t urgent, void** stream, hora_cuda_error*);
  void (*destroy_stream)(void* stream);
  int (*create_event)(int32_t device, void** event, hora_cuda_error*);
  void (*destroy_event)(void* event);
  int (*record)(void* event, void* stream, hora_cuda_error*);
  int (*wait)(void* stream, void* event, hora_cuda_error*);
  int (*is_capturing)(void* stream, int32_t* capturing, hora_cuda_error*); /* into a graph */
  /* Swaps the calling thread's cudaStreamCaptureMode with `*mode`. */
  void (*exchange_capture_mode)(int32_t* mode);
  int (*is_done)(void* event, int32_t* done, hora_cuda_error*);

  int (*allocate_device)(int32_t device, size_t bytes, void** memory, hora_cuda_error*);
  void (*free_device)(void* memory);
  int (*allocate_pinned)(size_t bytes, void** memory, hora_cuda_error*);
  void (*free_pinned)(void* memory);

  int (*copy)(void* to, const void* from, size_t bytes, void* stream, hora_cuda_error*);
  int (*copy_many)(const hora_cuda_segment*, size_t count, const hora_cuda_element*, void* stream,
                   hora_cuda_error*);
  int (*fill)(void* to, const void* element, size_t element_bytes, uint64_t count, void* stream,
              hora_cuda_error*);
} hora_cuda;

const hora_cuda* hora_cuda_get(void);

#ifdef __cplusplus
}
#endif
