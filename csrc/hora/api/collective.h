// Checks the arguments of the C++ API's collectives, and translates them into submissions.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string_view>
#include <vector>

#include "hora/api/public_headers.h"
#include "hora/base/result.h"
#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::api {

// The arguments of one call. Pointers are null for the arguments that the method does not have.
struct Collective {
  enum class Kind {
    kAllreduce,
    kReduce,
    kReduceScatter,
    kBroadcast,
    kAllgather,
    kGather,
    kScatter,
    kAlltoall,
    kBarrier
  };

  Kind kind;
  std::string_view name;
  const v1::ConstBuffer* input = nullptr;
  const v1::Buffer* output = nullptr;
  v1::ReduceOp op = v1::ReduceOp::kSum;
  int root = 0;  // a group rank
  const std::vector<std::int64_t>* send_rows = nullptr;
  const std::vector<std::int64_t>* receive_rows = nullptr;
};

std::string_view ToString(Collective::Kind kind);  // "allreduce", as in Python's generated names

// What an operation keeps until it has finished.
struct Operands {
  std::vector<std::shared_ptr<void>> owners;
  std::function<v1::Status()> on_written;  // see BufferView
};

// The messages of these functions' errors do not name the operation.

// Validates `buffer`, and adds it to `operands`.
Result<TensorView> ReadBuffer(const v1::ConstBuffer& buffer, bool is_output, Operands& operands);

// Returns the entry of `call`, without a name and a handle.
Result<TensorEntry> EntryOf(const Collective& call, const ProcessSet& set, Operands& operands);

}  // namespace hora::api
