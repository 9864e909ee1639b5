#include "hora/torch_ops/engine_call.h"

#include <torch/csrc/stable/ops.h>

#include <atomic>
#include <numeric>
#include <stdexcept>
#include <utility>

#include "hora/base/format.h"
#include "hora/tensor/dtype.h"

namespace hora::torch_ops {
namespace {

std::atomic<const HoraEngineApi*> connected{nullptr};

const HoraEngineApi& Api() {
  const HoraEngineApi* api = connected.load(std::memory_order_acquire);
  if (api == nullptr) throw std::runtime_error("import hora.torch before torch.ops.hora is used");
  return *api;
}

DType ToDType(ScalarType type) {
  static constexpr std::pair<ScalarType, DType> kDTypes[] = {
      {ScalarType::Byte, DType::kUInt8},
      {ScalarType::Char, DType::kInt8},
      {ScalarType::UInt16, DType::kUInt16},
      {ScalarType::Short, DType::kInt16},
      {ScalarType::UInt32, DType::kUInt32},
      {ScalarType::Int, DType::kInt32},
      {ScalarType::UInt64, DType::kUInt64},
      {ScalarType::Long, DType::kInt64},
      {ScalarType::Half, DType::kFloat16},
      {ScalarType::BFloat16, DType::kBFloat16},
      {ScalarType::Float, DType::kFloat32},
      {ScalarType::Double, DType::kFloat64},
      {ScalarType::Bool, DType::kBool},
      {ScalarType::ComplexHalf, DType::kComplex32},
      {ScalarType::ComplexFloat, DType::kComplex64},
      {ScalarType::ComplexDouble, DType::kComplex128},
      {ScalarType::Float8_e4m3fn, DType::kFloat8E4M3FN},
      {ScalarType::Float8_e4m3fnuz, DType::kFloat8E4M3FNUZ},
      {ScalarType::Float8_e5m2, DType::kFloat8E5M2},
      {ScalarType::Float8_e5m2fnuz, DType::kFloat8E5M2FNUZ},
  };
  for (const auto& [scalar_type, dtype] : kDTypes) {
    if (scalar_type == type) return dtype;
  }
  throw std::runtime_error(
      fmt::format("hora does not support tensors of {}", torch::headeronly::toString(type)));
}

// The view borrows from `tensor`.
HoraTensor View(const Tensor& tensor) {
  return {.data = tensor.data_ptr(),
          .dtype = static_cast<std::int32_t>(ToDType(tensor.scalar_type())),
          .gpu = tensor.is_cuda() ? tensor.get_device_index() : -1,
          .ndim = static_cast<std::int32_t>(tensor.dim()),
          .dims = tensor.sizes().data()};
}

std::vector<HoraTensor> Views(const std::vector<Tensor>& tensors) {
  std::vector<HoraTensor> views;
  views.reserve(tensors.size());
  for (const Tensor& tensor : tensors) views.push_back(View(tensor));
  return views;
}

// A HoraResult that releases itself.
struct OwnedResult : HoraResult {
  OwnedResult() : HoraResult{} {}
  ~OwnedResult() {
    if (owner != nullptr) Api().release(this);
  }
  OwnedResult(const OwnedResult&) = delete;
  OwnedResult& operator=(const OwnedResult&) = delete;
};

// Runs one engine call. Passes the tensors to the engine if it still uses them afterward.
void RunCall(const OpArgs& args, std::vector<Tensor>& inputs, const std::vector<Tensor>& outputs,
             std::span<const std::int64_t> splits, OwnedResult& result) {
  for (Tensor& input : inputs) {
    if (!input.is_contiguous()) input = torch::stable::contiguous(input);
  }
  const std::vector<HoraTensor> input_views = Views(inputs);
  const std::vector<HoraTensor> output_views = Views(outputs);
  const HoraCall call{.name = args.name.c_str(),
                      .kind = static_cast<std::int32_t>(args.kind),
                      .reduce_op = static_cast<std::int32_t>(args.reduce_op),
                      .root_rank = static_cast<std::int32_t>(args.root_rank),
                      .process_set = static_cast<std::int32_t>(args.process_set),
                      .prescale = args.prescale,
                      .postscale = args.postscale,
                      .inputs = input_views.data(),
                      .outputs = outputs.empty() ? nullptr : output_views.data(),
                      .tensor_count = input_views.size(),
                      .splits = splits.data(),
                      .split_count = splits.size()};
  Api().run(&call, &result);
  if (result.in_use) {
    using Tensors = std::pair<std::vector<Tensor>, std::vector<Tensor>>;
    const auto drop = [](void* tensors) { delete static_cast<Tensors*>(tensors); };
    Api().keep(&result, new Tensors(inputs, outputs), drop);
  }
  if (result.error != nullptr) throw std::runtime_error(result.error);
}

}  // namespace

void Connect(const HoraEngineApi* api) { connected.store(api, std::memory_order_release); }

SetRank RankInSet(std::int64_t process_set) {
  SetRank set_rank;
  if (!Api().rank_and_size(static_cast<std::int32_t>(process_set), &set_rank.rank,
                           &set_rank.size)) {
    throw std::runtime_error(
        fmt::format("this rank is not in process set {}, or hora is not initialized", process_set));
  }
  return set_rank;
}

std::vector<Tensor> RunInto(const OpArgs& args, std::vector<Tensor> inputs,
                            std::vector<Tensor> outputs) {
  OwnedResult result;
  RunCall(args, inputs, outputs, {}, result);
  return outputs;
}

Gathered RunGather(const OpArgs& args, const Tensor& input, std::span<const std::int64_t> splits) {
  std::vector<Tensor> inputs = {input};
  OwnedResult result;
  RunCall(args, inputs, {}, splits, result);
  Gathered gathered;
  gathered.rows.assign(result.rows, result.rows + result.row_count);
  gathered.tensor = EmptyRows(input, std::reduce(gathered.rows.begin(), gathered.rows.end()));
  if (result.bytes != 0 && !Api().fetch(&result, gathered.tensor.data_ptr())) {
    throw std::runtime_error(result.error);
  }
  return gathered;
}

Tensor EmptyRows(const Tensor& like, std::int64_t rows) {
  std::vector<std::int64_t> dims(like.sizes().begin(), like.sizes().end());
  dims.at(0) = rows;
  return torch::stable::new_empty(like, dims);
}

Tensor PadRows(const Tensor& dense, std::int64_t rows) {
  Tensor padded = EmptyRows(dense, rows);
  const std::int64_t used = dense.size(0);
  Tensor begin = torch::stable::narrow(padded, 0, 0, used);
  torch::stable::copy_(begin, dense);
  Tensor end = torch::stable::narrow(padded, 0, used, rows - used);
  torch::stable::zero_(end);
  return padded;
}

Tensor EmptyDense(const Tensor& like) { return torch::stable::new_empty(like, like.sizes()); }

}  // namespace hora::torch_ops
