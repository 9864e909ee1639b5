#include "hora/torch_ops/engine_call.h"

#include <torch/csrc/stable/ops.h>

#include <atomic>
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

// One engine call and the memory that must outlive it.
class Call {
 public:
  Call(const OpArgs& args, std::vector<Tensor> inputs, std::vector<Tensor> outputs)
      : inputs_(std::move(inputs)), outputs_(std::move(outputs)) {
    for (Tensor& input : inputs_) {
      if (!input.is_contiguous()) input = torch::stable::contiguous(input);
    }
    input_views_ = Views(inputs_);
    output_views_ = Views(outputs_);
    call_ = {.name = args.name.c_str(),
             .kind = static_cast<std::int32_t>(args.kind),
             .reduce_op = static_cast<std::int32_t>(args.reduce_op),
             .root_rank = static_cast<std::int32_t>(args.root_rank),
             .process_set = static_cast<std::int32_t>(args.process_set),
             .prescale = args.prescale,
             .postscale = args.postscale,
             .inputs = input_views_.data(),
             .outputs = outputs_.empty() ? nullptr : output_views_.data(),
             .tensor_count = input_views_.size()};
  }
  ~Call() {
    if (result_.owner != nullptr) Api().release(&result_);
  }
  Call(const Call&) = delete;
  Call& operator=(const Call&) = delete;

  const HoraResult& Run(std::span<const std::int64_t> splits = {}) {
    call_.splits = splits.data();
    call_.split_count = splits.size();
    Api().run(&call_, &result_);
    if (result_.in_use) {
      using Tensors = std::pair<std::vector<Tensor>, std::vector<Tensor>>;
      const auto drop = [](void* tensors) { delete static_cast<Tensors*>(tensors); };
      Api().keep(&result_, new Tensors(inputs_, outputs_), drop);
    }
    if (result_.error != nullptr) throw std::runtime_error(result_.error);
    return result_;
  }

  void FetchInto(const Tensor& tensor) {
    if (result_.bytes == 0 || Api().fetch(&result_, tensor.data_ptr())) return;
    throw std::runtime_error(result_.error);
  }

  std::vector<Tensor> TakeOutputs() { return std::move(outputs_); }

 private:
  std::vector<Tensor> inputs_;
  std::vector<Tensor> outputs_;
  std::vector<HoraTensor> input_views_;
  std::vector<HoraTensor> output_views_;
  HoraCall call_{};
  HoraResult result_{};
};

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
  Call call(args, std::move(inputs), std::move(outputs));
  call.Run();
  return call.TakeOutputs();
}

Gathered RunGather(const OpArgs& args, const Tensor& input, std::span<const std::int64_t> splits) {
  Call call(args, {input}, {});
  const HoraResult& result = call.Run(splits);
  Gathered gathered;
  gathered.rows.assign(result.rows, result.rows + result.row_count);
  std::int64_t rows = 0;
  for (const std::int64_t each : gathered.rows) rows += each;
  gathered.tensor = EmptyRows(input, rows);
  call.FetchInto(gathered.tensor);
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
