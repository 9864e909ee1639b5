// The C interface that the engine offers to hora/_torch_ops.so. It is plain C because the engine is
// built without LibTorch, and _torch_ops.so without Python.
#pragma once

#include <stddef.h>
#include <stdint.h>

extern "C" {

// Increment on any change below. Detects libraries that come from different builds.
#define HORA_ENGINE_API_VERSION 3

// A dense row-major tensor. `dtype` is defined in hora/tensor/dtype.h.
struct HoraTensor {
  void* data;
  int32_t dtype;
  int32_t gpu;  // the GPU index, or -1 for the CPU
  int32_t ndim;
  const int64_t* dims;
};

// One blocking operation, ordered on the current stream for GPU tensors. The caller owns all memory
// and keeps it valid during the call. Tensors may be needed for longer: see HoraResult::in_use.
struct HoraCall {
  const char* name;
  int32_t kind;       // hora/tensor/op_kind.h
  int32_t reduce_op;  // hora/tensor/reduce_op.h
  int32_t root_rank;  // a global rank
  int32_t process_set;
  double prescale;
  double postscale;
  const HoraTensor* inputs;
  const HoraTensor* outputs;  // one per input; null for allgather and alltoall
  size_t tensor_count;
  const int64_t* splits;  // alltoall: one per rank of the set
  size_t split_count;
};

// The result of an operation. Must always be released.
struct HoraResult {
  void* owner;
  const char* error;    // null on success
  bool in_use;          // interrupted or failed: pass the tensors to HoraEngineApi::keep
  size_t bytes;         // allgather, alltoall: size of the first output; see `fetch`
  const int64_t* rows;  // allgather, alltoall: rows from each rank of the set
  size_t row_count;
};

// Callable from any thread, with or without the GIL, which is released while the operation runs.
struct HoraEngineApi {
  uint32_t version;
  // Gets this rank's group rank and the set's size. Returns false if the rank is not in such a set.
  bool (*rank_and_size)(int32_t process_set, int32_t* rank, int32_t* size);
  void (*run)(const HoraCall* call, HoraResult* result);
  // Calls drop(tensors) once neither the engine nor a device uses the operation's tensors.
  void (*keep)(HoraResult* result, void* tensors, void (*drop)(void* tensors));
  // Copies the output, in rank order, to memory on the input's device. On failure, returns false
  // and sets `error`.
  bool (*fetch)(HoraResult* result, void* to);
  void (*release)(HoraResult* result);
};

}  // extern "C"
