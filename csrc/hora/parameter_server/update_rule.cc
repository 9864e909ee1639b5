#include "hora/parameter_server/update_rule.h"

#include <cmath>

namespace hora {
namespace {

void Add(float scale, std::span<const float> push, std::vector<float>& values) {
  for (std::size_t i = 0; i < values.size(); ++i) values[i] += scale * push[i];
}

void StepSgd(const UpdateRule& rule, float lr, std::span<const float> push, RuleState& state) {
  const auto weight_decay = static_cast<float>(rule.weight_decay);
  const auto momentum = static_cast<float>(rule.beta1);
  // Dampening does not apply to the first gradient.
  const auto gradient_factor = static_cast<float>(state.updates == 0 ? 1 : 1 - rule.beta2);
  const bool is_nesterov = rule.kind == UpdateRule::Kind::kNesterov;
  float* const values = state.values.data();
  float* const velocity = rule.moments() != 0 ? state.moments[0].data() : nullptr;
  for (std::size_t i = 0; i < push.size(); ++i) {
    float gradient = push[i] + weight_decay * values[i];
    if (velocity != nullptr) {
      velocity[i] = momentum * velocity[i] + gradient_factor * gradient;
      gradient = is_nesterov ? gradient + momentum * velocity[i] : velocity[i];
    }
    values[i] -= lr * gradient;
  }
}

void StepAdam(const UpdateRule& rule, double lr, std::span<const float> push, RuleState& state) {
  const auto steps = static_cast<double>(state.updates + 1);
  const double root = std::sqrt(1 - std::pow(rule.beta2, steps));
  const auto size = static_cast<float>(lr / (1 - std::pow(rule.beta1, steps)));
  const auto bias_correction = static_cast<float>(1 / root);
  const auto epsilon = static_cast<float>(rule.epsilon);
  const bool is_decoupled = rule.kind == UpdateRule::Kind::kAdamW;
  const auto decay_factor = static_cast<float>(is_decoupled ? 1 - lr * rule.weight_decay : 1);
  const auto weight_decay = static_cast<float>(is_decoupled ? 0 : rule.weight_decay);
  const auto beta1 = static_cast<float>(rule.beta1);
  const auto beta2 = static_cast<float>(rule.beta2);
  const auto one_minus_beta1 = static_cast<float>(1 - rule.beta1);
  const auto one_minus_beta2 = static_cast<float>(1 - rule.beta2);
  float* const values = state.values.data();
  float* const mean = state.moments[0].data();
  float* const variance = state.moments[1].data();
  for (std::size_t i = 0; i < push.size(); ++i) {
    const float gradient = push[i] + weight_decay * values[i];
    mean[i] = beta1 * mean[i] + one_minus_beta1 * gradient;
    variance[i] = beta2 * variance[i] + one_minus_beta2 * gradient * gradient;
    values[i] = decay_factor * values[i] -
                size * mean[i] / (std::sqrt(variance[i]) * bias_correction + epsilon);
  }
}

}  // namespace

std::size_t UpdateRule::moments() const {
  switch (kind) {
    case Kind::kAdd:
      return 0;
    case Kind::kSgd:
    case Kind::kNesterov:
      return beta1 != 0 ? 1 : 0;
    case Kind::kAdam:
    case Kind::kAdamW:
      return 2;
  }
  return 0;
}

void Update(const UpdateRule& rule, double scale, std::span<const float> push, RuleState& state) {
  while (state.moments.size() < rule.moments()) state.moments.emplace_back(state.values.size());
  const double lr = rule.lr * scale;
  switch (rule.kind) {
    case UpdateRule::Kind::kAdd:
      Add(static_cast<float>(lr), push, state.values);
      break;
    case UpdateRule::Kind::kSgd:
    case UpdateRule::Kind::kNesterov:
      StepSgd(rule, static_cast<float>(lr), push, state);
      break;
    case UpdateRule::Kind::kAdam:
    case UpdateRule::Kind::kAdamW:
      StepAdam(rule, lr, push, state);
      break;
  }
  ++state.updates;
}

}  // namespace hora
