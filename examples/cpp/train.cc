// Trains a LibTorch model data-parallel, and checks that it ends with the weights of one process
// that trains on the whole batches.
//
//   horarun -np 2 build/train
#include <hora/torch.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/utils.h>

#include <algorithm>
#include <cstdio>

namespace {

constexpr int kSteps = 200;
constexpr int kSamplesPerRank = 32;
constexpr int kFeatures = 8;

struct Model : torch::nn::Module {
  explicit Model(int seed) {
    torch::manual_seed(seed);
    hidden = register_module("hidden", torch::nn::Linear(kFeatures, 32));
    output = register_module("output", torch::nn::Linear(32, 1));
    to(torch::kFloat64);
  }

  // The model learns the sine of the sum of the features.
  torch::Tensor Loss(const torch::Tensor& samples) {
    return torch::mse_loss(output(hidden(samples).tanh()), samples.sum(1, true).sin());
  }

  torch::nn::Linear hidden{nullptr}, output{nullptr};
};

// Returns the samples of all ranks.
torch::Tensor GlobalBatch(int step, int ranks) {
  torch::manual_seed(step);
  return torch::rand({kSamplesPerRank * ranks, kFeatures}, torch::kFloat64) - 0.5;
}

torch::Tensor BatchOfRank(int step, const hora::Communicator& world) {
  return GlobalBatch(step, world.size()).chunk(world.size())[world.rank()];
}

torch::optim::SGD OptimizerFor(const Model& model) {
  return torch::optim::SGD(model.parameters(), torch::optim::SGDOptions(0.05).momentum(0.9));
}

hora::Status TrainOnAllRanks(Model& model, const hora::Communicator& world) {
  torch::optim::SGD sgd = OptimizerFor(model);
  hora::Result<hora::DistributedOptimizer> optimizer =
      hora::DistributedOptimizer::Create(world, sgd);
  if (!optimizer.ok()) return optimizer.status();
  for (int step = 0; step < kSteps; ++step) {
    sgd.zero_grad();
    torch::Tensor loss = model.Loss(BatchOfRank(step, world));
    loss.backward();
    if (hora::Status status = optimizer->Step(); !status.ok()) return status;

    if (step % 50 != 0) continue;
    if (hora::Status status = world.Allreduce(loss, hora::ReduceOp::kAverage); !status.ok()) {
      return status;
    }
    if (world.rank() == 0) std::printf("step %3d: loss %.4f\n", step, loss.item<double>());
  }
  return {};
}

void TrainInOneProcess(Model& model, int ranks) {
  torch::optim::SGD sgd = OptimizerFor(model);
  for (int step = 0; step < kSteps; ++step) {
    sgd.zero_grad();
    model.Loss(GlobalBatch(step, ranks)).backward();
    sgd.step();
  }
}

int Fail(const hora::Status& status) {
  std::fprintf(stderr, "%s\n", status.message().c_str());
  return 1;
}

}  // namespace

int main() {
  const hora::Result<hora::Communicator> world = hora::Communicator::Init();
  if (!world.ok()) return Fail(world.status());

  Model model(/*seed=*/world->rank());  // the optimizer broadcasts the weights of rank 0
  if (hora::Status status = TrainOnAllRanks(model, *world); !status.ok()) return Fail(status);

  Model reference(/*seed=*/0);
  TrainInOneProcess(reference, world->size());
  const bool is_equal = std::ranges::equal(
      model.parameters(), reference.parameters(),
      [](const auto& a, const auto& b) { return a.allclose(b, /*rtol=*/0, /*atol=*/1e-10); });
  std::printf("rank %d: the weights %s those of one process\n", world->rank(),
              is_equal ? "equal" : "DIFFER from");
  return is_equal ? 0 : 1;
}
