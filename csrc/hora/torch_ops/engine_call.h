// Runs engine operations on LibTorch tensors through HoraEngineApi.
#pragma once

#include <torch/csrc/stable/tensor.h>

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "hora/tensor/op_kind.h"
#include "hora/torch_ops/engine_api.h"

namespace hora::torch_ops {

using torch::headeronly::ScalarType;
using torch::stable::Tensor;

// The arguments that all operators share.
struct OpArgs {
  OpKind kind = OpKind::kAllreduce;
  std::string name;  // empty: "<kind>.compiled.<n>", counted per kind and process set
  std::int64_t process_set = 0;
  std::int64_t reduce_op = 1;
  std::int64_t root_rank = -1;
  double prescale = 1.0;
  double postscale = 1.0;
};

// Sets the engine API; null disconnects. Must not be called while an operation runs.
void Connect(const HoraEngineApi* api);

struct SetRank {
  std::int32_t rank = 0;
  std::int32_t size = 1;
};

// The functions below accept inputs with any strides. They throw std::runtime_error with the
// engine's message, which PyTorch turns into RuntimeError.
SetRank RankInSet(std::int64_t process_set);

// Blocks until each input is reduced or broadcast into the corresponding output.
std::vector<Tensor> RunInto(const OpArgs& args, std::vector<Tensor> inputs,
                            std::vector<Tensor> outputs);

struct Gathered {
  Tensor tensor;
  std::vector<std::int64_t> rows;  // number of rows from each rank
};

// Runs an allgather, or an alltoall with `splits`.
Gathered RunGather(const OpArgs& args, const Tensor& input,
                   std::span<const std::int64_t> splits = {});

// Returns an uninitialized row-major tensor like `like`, with `rows` rows.
Tensor EmptyRows(const Tensor& like, std::int64_t rows);
Tensor EmptyDense(const Tensor& like);
// Returns a copy that is padded with zeros to `rows` rows.
Tensor PadRows(const Tensor& dense, std::int64_t rows);

}  // namespace hora::torch_ops
