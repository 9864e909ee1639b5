// Kernels of torch.ops.hora.*, shared by the CPU and CUDA. Their schemas, fake kernels and
// gradients are in python/hora/torch/operations/custom_ops.py, because the stable ABI supports tags
// only from PyTorch 2.12.
//
// Every value that differs between ranks or jobs and affects an output's shape or gradient is an
// argument. Compilers cache graphs across processes and jobs, so equal graphs must compute the same
// function.
#include <torch/csrc/stable/library.h>
#include <torch/csrc/stable/ops.h>

#include <numeric>
#include <stdexcept>
#include <tuple>

#include "hora/base/format.h"
#include "hora/tensor/reduce_op.h"
#include "hora/torch_ops/engine_call.h"

namespace hora::torch_ops {
namespace {

[[noreturn]] void ThrowError(const OpArgs& args, const std::string& message) {
  const std::string name = args.name.empty() ? "" : fmt::format(" '{}'", args.name);
  throw std::runtime_error(fmt::format("{}{}: {}", ToString(args.kind), name, message));
}

std::vector<Tensor> GroupedAllreduce(std::vector<Tensor> inputs, std::string name, std::int64_t op,
                                     double prescale, double postscale, std::int64_t process_set) {
  std::vector<Tensor> outputs;
  for (const Tensor& input : inputs) outputs.push_back(EmptyDense(input));
  return RunInto({.kind = OpKind::kAllreduce,
                  .name = std::move(name),
                  .process_set = process_set,
                  .reduce_op = op,
                  .prescale = prescale,
                  .postscale = postscale},
                 std::move(inputs), std::move(outputs));
}

Tensor Allreduce(Tensor input, std::string name, std::int64_t op, double prescale, double postscale,
                 std::int64_t process_set) {
  return GroupedAllreduce({std::move(input)}, std::move(name), op, prescale, postscale, process_set)
      .front();
}

Tensor Broadcast(Tensor input, std::int64_t root_rank, std::string name, std::int64_t process_set) {
  return RunInto({.kind = OpKind::kBroadcast,
                  .name = std::move(name),
                  .process_set = process_set,
                  .root_rank = root_rank},
                 {input}, {EmptyDense(input)})
      .front();
}

// Returns the mean of all ranks' gradients on the root, and zeros on the other ranks.
Tensor BroadcastGradient(Tensor gradient, std::int64_t root_rank, std::string name,
                         std::int64_t process_set) {
  constexpr auto kAverage = static_cast<std::int64_t>(ReduceOp::kAverage);
  Tensor mean = Allreduce(std::move(gradient), std::move(name), kAverage, 1.0, 1.0, process_set);
  if (RankInSet(0).rank != root_rank) torch::stable::zero_(mean);
  return mean;
}

SetRank CheckSetSize(const OpArgs& args, std::int64_t size) {
  const SetRank set_rank = RankInSet(args.process_set);
  if (set_rank.size == size) return set_rank;
  ThrowError(args,
             fmt::format("this graph was compiled for {} ranks, but there are {}; compile the "
                         "model after hvd.init()",
                         size, set_rank.size));
}

Tensor Allgather(Tensor input, std::int64_t rows, std::int64_t size, std::string name,
                 std::int64_t process_set) {
  const OpArgs args{
      .kind = OpKind::kAllgather, .name = std::move(name), .process_set = process_set};
  CheckSetSize(args, size);
  Gathered gathered = RunGather(args, input);
  if (gathered.tensor.size(0) != rows) {
    ThrowError(
        args,
        fmt::format(
            "the ranks contributed {} rows, but this rank's compiled graph expects {} in total. "
            "In a compiled graph every rank must contribute the same number of rows. Pad "
            "them, or gather outside of the compiled function",
            StrJoin(gathered.rows), rows));
  }
  return std::move(gathered.tensor);
}

Tensor Reducescatter(Tensor input, std::int64_t rows, std::int64_t size, std::string name,
                     std::int64_t op, double prescale, double postscale, std::int64_t process_set) {
  const OpArgs args{.kind = OpKind::kReducescatter,
                    .name = std::move(name),
                    .process_set = process_set,
                    .reduce_op = op,
                    .prescale = prescale,
                    .postscale = postscale};
  const SetRank set_rank = CheckSetSize(args, size);
  const std::int64_t expected_rows =
      (input.size(0) + set_rank.size - 1 - set_rank.rank) / set_rank.size;
  if (rows != expected_rows) {
    ThrowError(args,
               fmt::format("of {} rows this rank receives {}, but the compiled graph expects {}",
                           input.size(0), expected_rows, rows));
  }
  return RunInto(args, {input}, {EmptyRows(input, rows)}).front();
}

// A negative `rows` accepts any number of rows. `fill` pads the output with zeros to `rows`. The
// backward pass needs the padding if the forward splits did not cover all input rows.
std::tuple<Tensor, Tensor> Alltoall(Tensor input, Tensor splits, std::int64_t rows, bool fill,
                                    std::string name, std::int64_t process_set) {
  const OpArgs args{.kind = OpKind::kAlltoall, .name = std::move(name), .process_set = process_set};
  if (!splits.is_cpu()) ThrowError(args, "the splits are not on the CPU; pass splits.cpu()");
  const Tensor counts = torch::stable::contiguous(torch::stable::to(splits, ScalarType::Long));
  const auto* first = static_cast<const std::int64_t*>(counts.data_ptr());
  const std::span<const std::int64_t> send_splits(first, static_cast<std::size_t>(counts.numel()));
  const std::int64_t sent =
      std::accumulate(send_splits.begin(), send_splits.end(), std::int64_t{0});
  if (sent > input.size(0)) {
    ThrowError(args,
               fmt::format("splits add up to {}, but the tensor has {} rows", sent, input.size(0)));
  }
  Gathered gathered = RunGather(args, torch::stable::narrow(input, 0, 0, sent), send_splits);
  const std::int64_t received_rows = gathered.tensor.size(0);
  if (fill && received_rows < rows) {
    gathered.tensor = PadRows(gathered.tensor, rows);
  } else if (rows >= 0 && received_rows != rows) {
    ThrowError(args, fmt::format("received {} rows, but the compiled graph expects {}",
                                 received_rows, rows));
  }
  const std::vector<std::int64_t> dims = {static_cast<std::int64_t>(gathered.rows.size())};
  Tensor received = torch::stable::new_empty(counts, dims);
  std::copy(gathered.rows.begin(), gathered.rows.end(),
            static_cast<std::int64_t*>(received.data_ptr()));
  return {std::move(gathered.tensor), torch::stable::to(received, ScalarType::Int)};
}

// The same kernels serve every device; the engine reads the device from the tensors.
template <class Library>
void Implement(Library& library) {
  library.impl("allreduce", TORCH_BOX(&Allreduce));
  library.impl("grouped_allreduce", TORCH_BOX(&GroupedAllreduce));
  library.impl("broadcast", TORCH_BOX(&Broadcast));
  library.impl("broadcast_gradient", TORCH_BOX(&BroadcastGradient));
  library.impl("allgather", TORCH_BOX(&Allgather));
  library.impl("reducescatter", TORCH_BOX(&Reducescatter));
  library.impl("alltoall", TORCH_BOX(&Alltoall));
}

}  // namespace
}  // namespace hora::torch_ops

extern "C" __attribute__((visibility("default"))) bool hora_connect_torch_ops(
    const HoraEngineApi* api) {
  if (api != nullptr && api->version != HORA_ENGINE_API_VERSION) return false;
  hora::torch_ops::Connect(api);
  return true;
}

STABLE_TORCH_LIBRARY_IMPL(hora, CPU, library) { hora::torch_ops::Implement(library); }

STABLE_TORCH_LIBRARY_IMPL(hora, CUDA, library) { hora::torch_ops::Implement(library); }
