/* The C interface between hora and a collective library plugin. It lets a plugin be built by
   another compiler and link only its own library. A plugin exports `hora_plugin_get`. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define HORA_PLUGIN_ABI 3u

/* The values are hora's DType and ReduceOp (tensor/dtype.h, tensor/reduce_op.h). */
typedef struct hora_plugin_element {
  uint8_t dtype;
  uint8_t reduce_op; /* sum, min, max, product */
} hora_plugin_element;

/* The message of a failed call; always NUL-terminated. */
typedef struct hora_plugin_error {
  char text[512];
} hora_plugin_error;

typedef enum hora_plugin_way { HORA_PLUGIN_SEND, HORA_PLUGIN_RECEIVE } hora_plugin_way;

/* Authenticated byte streams to and from each peer, usable during an operation. `start` does not
   block and returns a ticket; the memory is in use until `await` returns for that ticket. A nonzero
   result means that the group has failed; hora records the reason. */
typedef struct hora_plugin_links {
  void* self;
  uint64_t (*start)(void* self, hora_plugin_way, int32_t peer, void* memory, size_t bytes);
  int (*await)(void* self, hora_plugin_way, int32_t peer, uint64_t ticket);
} hora_plugin_links;

/* Parameters for creating a group. `set` and `get` access the rendezvous store until `create`
   returns. They block, and return 0 or fill the error. `get` writes at most `*bytes` bytes and
   stores the actual size there. */
typedef struct hora_plugin_group {
  int32_t rank;
  int32_t size;
  const int32_t* global_ranks; /* by rank */
  const char* name;            /* equal on all ranks of the group, unique in the job */
  hora_plugin_links links;     /* valid if the plugin sets uses_links */
  int64_t timeout_ms;
  void* store;
  int (*set)(void* store, const char* key, const void* value, size_t bytes, hora_plugin_error*);
  int (*get)(void* store, const char* key, void* value, size_t* bytes, hora_plugin_error*);
  /* A plugin that waits without the links calls this regularly from the waiting operation. The call
     may return on another thread. It stays valid after `create`. */
  void (*on_wait)(void);
} hora_plugin_group;

/* Functions return 0, or nonzero with an error message. Sizes are 64-bit; the plugin splits calls
   that exceed its library's limits. One thread at a time may use a group. `abort` is thread-safe
   and makes all calls of the group fail promptly. Links fail on their own and need no abort. */
typedef struct hora_plugin {
  uint32_t abi;     /* HORA_PLUGIN_ABI */
  const char* name; /* "gloo", "mpi" */
  int uses_links;   /* 0 if the library opens its own connections */

  /* Writes the library's version to `text`. Fails if this process cannot use the library. */
  int (*describe)(char* text, size_t bytes, hora_plugin_error*);
  int (*create)(const hora_plugin_group*, void** group, hora_plugin_error*);
  void (*destroy)(void* group);
  void (*abort)(void* group);

  /* Returns nonzero if the library reduces this dtype and op natively. */
  int (*reduces)(hora_plugin_element);
  int (*allreduce)(void* group, void* buffer, uint64_t count, hora_plugin_element,
                   hora_plugin_error*);
  int (*broadcast)(void* group, void* buffer, uint64_t bytes, int32_t root, hora_plugin_error*);
  int (*allgather)(void* group, const void* input, void* output, const uint64_t* bytes_by_rank,
                   hora_plugin_error*);
  int (*alltoall)(void* group, const void* input, const uint64_t* bytes_to, void* output,
                  const uint64_t* bytes_from, hora_plugin_error*);
} hora_plugin;

const hora_plugin* hora_plugin_get(void);

#ifdef __cplusplus
}
#endif
