// How a push changes parameters.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace hora {

// One step of an optimizer with the numbers of that step, as torch.optim computes it.
struct UpdateRule {
  // The numeric values are part of the wire format: append, never renumber.
  enum class Kind : std::uint32_t {
    kAdd = 0,       // the push is a change of the parameters
    kSgd = 1,       // the others: a gradient
    kNesterov = 2,  // SGD, too
    kAdam = 3,
    kAdamW = 4,  // the decay is not part of the gradient
  };

  Kind kind = Kind::kAdd;
  double lr = 1;
  double weight_decay = 0;
  double beta1 = 0;   // momentum, or β₁
  double beta2 = 0;  // dampening, or β₂
  double epsilon = 0;

  bool IsKnown() const { return kind <= Kind::kAdamW; }
  // How many moments (momentum; mean and variance of the gradients) it keeps of each number.
  std::size_t moments() const;
};

// What a rule changes, number by number. All vectors have the same length.
struct RuleState {
  std::vector<float> values;
  std::vector<std::vector<float>> moments;  // as many as a rule has kept so far
  std::uint64_t updates = 0;
};

// Takes a step that counts `share` of a whole one, by its learning rate.
void Update(const UpdateRule& rule, double share, std::span<const float> push, RuleState& state);

}  // namespace hora
