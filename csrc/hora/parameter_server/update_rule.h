// The optimizers that a parameter server applies to pushes.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace hora {

// An optimizer and its hyperparameters for one step. The results match torch.optim.
struct UpdateRule {
  // The numeric values are part of the wire format: append, never renumber.
  enum class Kind : std::uint32_t {
    kAdd = 0,       // the push is a parameter delta
    kSgd = 1,       // for this and the following kinds, the push is a gradient
    kNesterov = 2,  // SGD with Nesterov momentum
    kAdam = 3,
    kAdamW = 4,  // Adam with decoupled weight decay
  };

  Kind kind = Kind::kAdd;
  double lr = 1;
  double weight_decay = 0;
  double beta1 = 0;  // for SGD: momentum
  double beta2 = 0;  // for SGD: dampening
  double epsilon = 0;

  bool IsKnown() const { return kind <= Kind::kAdamW; }
  // Returns the number of state vectors: 0, 1 (momentum) or 2 (Adam's mean and variance).
  std::size_t moments() const;
};

// The parameters and optimizer state that a rule updates. All vectors have the same length.
struct RuleState {
  std::vector<float> values;
  std::vector<std::vector<float>> moments;  // grows to the largest count that a rule has needed
  std::uint64_t updates = 0;
};

// Applies one optimizer step with the learning rate multiplied by `scale`.
void Update(const UpdateRule& rule, double scale, std::span<const float> push, RuleState& state);

}  // namespace hora
