// Scenarios for hora/torch.h. The reference of the optimizer is one process with all ranks' losses.
#include <ATen/TensorOperators.h>
#include <ATen/ops/arange.h>
#include <hora/torch.h>

#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "scenarios.h"

namespace {

using hora::Communicator;
using hora::DistributedOptimizer;
using Tensors = std::vector<at::Tensor>;

at::Tensor Matrix(at::ScalarType dtype = at::kDouble) {
  return at::arange(6).reshape({2, 3}).to(dtype);
}

void TensorsAsBuffers(const Communicator& world) {
  const int size = world.size();
  for (const auto dtype : {at::kByte, at::kChar, at::kShort, at::kInt, at::kLong, at::kHalf,
                           at::kBFloat16, at::kFloat, at::kDouble, at::kComplexFloat}) {
    const at::Tensor tensor = Matrix(dtype);
    ExpectOk(world.Allreduce(tensor));
    Expect(tensor.equal(Matrix(dtype) * size) && tensor._version() > 0);
  }
  const at::Tensor matrix = Matrix(), expected = Matrix();
  ExpectOk(world.Allreduce(matrix.select(1, 1)));  // not contiguous
  expected.select(1, 1).mul_(size);
  Expect(matrix.equal(expected));

  const at::Tensor all = matrix.new_empty({size, 3, 2});
  hora::Work work = world.AllgatherAsync((Matrix() + world.rank()).t(), all);  // a temporary
  ExpectOk(work.Wait());
  Expect(all[size - 1].equal((Matrix() + (size - 1)).t()));

  // The operations keep these temporaries, and the view refers to the tensor's own sizes.
  const at::Tensor received = Matrix().zero_();
  std::array<std::int64_t, 2> sizes{};
  work = world.SendAsync(Matrix().t().contiguous().t(), world.rank());
  ExpectOk(world.ReceiveAsync(received.view({6}), world.rank()).Wait());
  ExpectOk(world.AllreduceAsync(received.sizes(), sizes, hora::ReduceOp::kMax).Wait());
  Expect(work.Wait().ok() && received.equal(Matrix()) && sizes[1] == 3);

  ExpectInvalid(world.Allreduce(at::Tensor()), "undefined");
  ExpectInvalid(world.Allreduce(matrix.to_sparse()), "not dense");
  ExpectInvalid(world.Allreduce(Matrix(at::kFloat8_e5m2)), "Float8_e5m2");
  ExpectInvalid(world.Allreduce(matrix.to(at::kMeta)), "meta");
  ExpectInvalid(world.Allreduce(matrix[0].expand({2, 3})), "cannot write the output");
}

// Stands in for SGD, whose header takes long to compile. Weight decay shows which gradients exist.
struct Descent : torch::optim::Optimizer {
  struct Options : torch::optim::OptimizerCloneableOptions<Options> {};
  explicit Descent(Tensors parameters)
      : Optimizer(std::move(parameters), std::make_unique<Options>()) {}
  at::Tensor step(LossClosure = nullptr) override {
    for (const auto& group : param_groups()) {
      for (const at::Tensor& each : group.params()) {
        if (each.grad().defined()) each.detach().mul_(0.9).sub_(each.grad(), 0.01);
      }
    }
    return {};
  }
};

Tensors Parameters(int offset) {
  Tensors parameters;
  for (int i = 0; i < 4; ++i) parameters.push_back((Matrix() + i + offset).t().requires_grad_());
  return parameters;
}

// All ranks use parameter 0, one rank uses parameter 1, and none uses parameter 2. Parameter 3 is
// added in step 2.
at::Tensor Loss(const Tensors& parameters, int rank, int step) {
  at::Tensor loss = (parameters[0] * (rank + 1)).square().sum();
  if (rank == step % 2) loss = loss + parameters[1].sin().sum();
  return step < 2 ? loss : loss + (parameters[3] * rank).cos().sum();
}

void MatchesOneProcess(const Communicator& world, int passes_per_step) {
  const int rank = world.rank();
  Tensors own = Parameters(rank), reference = Parameters(0);
  own[3] = Parameters(0)[3];
  Descent descent({own[0], own[1], own[2]}), single(reference);
  DistributedOptimizer optimizer = *DistributedOptimizer::Create(
      world, descent, {.op = hora::ReduceOp::kSum, .backward_passes_per_step = passes_per_step});
  for (int step = 0; step < 6; ++step) {
    if (step == 2) descent.add_param_group(Tensors{own[3]});
    if (step == 3) Loss(own, rank, 0).backward();  // a discarded pass, as in a GAN
    descent.zero_grad();
    single.zero_grad();
    for (int each = 0; each < world.size(); ++each) {
      const int passes = step == 4 ? each + 1 : 1;
      for (int pass = 0; pass < passes; ++pass) {
        if (each == rank) Loss(own, rank, step).backward();
        (Loss(reference, each, step) * (step == 5 ? 0.5 : 1)).backward();
      }
    }
    for (const at::Tensor& each : own) {
      // Like clip_grad_norm_, this call does not change the version of the gradient.
      if (step == 5 && each.grad().defined()) each.grad().data().mul_(0.5);
    }
    ExpectOk(optimizer.Step());
    single.step();
    for (int i = 0; i < 4; ++i) Expect(own[i].allclose(reference[i], 1e-12, 1e-12));
    Expect(!own[2].grad().defined());
  }
}

void BroadcastsFrozenParameter(const Communicator& world) {
  const at::Tensor frozen = Matrix() + world.rank();
  Descent descent({frozen});
  DistributedOptimizer optimizer = *DistributedOptimizer::Create(world, descent);
  ExpectOk(optimizer.Step());
  Expect(frozen.equal(Matrix()));
}

struct Warnings : c10::WarningHandler {
  void process(const c10::Warning& warning) override { text += warning.msg(); }
  std::string text;
};

void WarnsAboutStepsWithoutReduction(const Communicator& world) {
  Warnings warnings;
  const c10::WarningUtils::WarningHandlerGuard guard(&warnings);
  const Tensors parameters = Parameters(0);
  Descent descent(parameters);
  DistributedOptimizer optimizer = *DistributedOptimizer::Create(world, descent);
  for (const bool steps : {false, true}) {  // accumulation alone is correct
    for (int pass = 0; pass < 4; ++pass) {
      parameters[0].sum().backward();
      if (steps) descent.step();
    }
    ExpectOk(optimizer.Step());
    Expect(steps ? warnings.text.find("diverge") != std::string::npos : warnings.text.empty());
  }
}

void Optimizer(const Communicator& world) {
  MatchesOneProcess(world, 1);
  MatchesOneProcess(world, 2);
  BroadcastsFrozenParameter(world);
  WarnsAboutStepsWithoutReduction(world);

  Tensors parameters = Parameters(0);
  Descent descent(parameters);
  ExpectInvalid(
      DistributedOptimizer::Create(world, descent, {.backward_passes_per_step = 0}).status(),
      "at least 1");
  {
    const auto first = DistributedOptimizer::Create(world, descent);
    ExpectOk(first.status());
    ExpectInvalid(DistributedOptimizer::Create(world, descent).status(), "another");
  }
  parameters[0].sum().backward();  // the hooks have been removed
  Descent uneven(Tensors(parameters.begin(), parameters.begin() + 1 + (world.rank() == 0)));
  ExpectError(DistributedOptimizer::Create(world, uneven).status(), hora::StatusCode::kMismatch,
              ".parameters");
}

}  // namespace

int main(int argc, char** argv) {
  return RunScenarios({{"tensors", TensorsAsBuffers}, {"optimizer", Optimizer}}, argc, argv);
}
