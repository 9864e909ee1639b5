#include "hora/parameter_server/update_rule.h"

#include <cmath>

namespace hora {
namespace {

void Add(float share, std::span<const float> push, std::vector<float>& values) {
  for (std::size_t i = 0; i < values.size(); ++i) values[i] += share * push[i];
}

void StepSgd(const UpdateRule& rule, float lr, std::span<const float> push, RuleState& state) {
  const auto weight_decay = static_cast<float>(rule.weight_decay);
  const auto momentum = static_cast<float>(rule.beta1);
  // The first gradient counts in full, whatever the dampening.
  const auto fresh = static_cast<float>(state.updates == 0 ? 1 : 1 - rule.beta2);
  const bool is_nesterov = rule.kind == UpdateRule::Kind::kNesterov;
  float* const values = state.values.data();
  float* const velocity = rule.moments() != 0 ? state.moments[0].data() : nullptr;
  for (std::size_t i = 0; i < push.size(); ++i) {
    float gradient = push[i] + weight_decay * values[i];
    if (velocity != nullptr) {
      velocity[i] = momentum * velocity[i] + fresh * gradient;
      gradient = is_nesterov ? gradient + momentum * velocity[i] : velocity[i];
    }
    values[i] -= lr * gradient;
  }
}

void StepAdam(const UpdateRule& rule, double lr, std::span<const float> push, RuleState& state) {
  const auto steps = static_cast<double>(state.updates + 1);
  const double root = std::sqrt(1 - std::pow(rule.beta2, steps));
  const auto size = static_cast<float>(lr / (1 - std::pow(rule.beta1, steps)));
  const auto scale = static_cast<float>(1 / root);
  const auto epsilon = static_cast<float>(rule.epsilon);
  const bool is_apart = rule.kind == UpdateRule::Kind::kAdamW;
  const auto kept = static_cast<float>(is_apart ? 1 - lr * rule.weight_decay : 1);
  const auto weight_decay = static_cast<float>(is_apart ? 0 : rule.weight_decay);
  const auto beta1 = static_cast<float>(rule.beta1);
  const auto beta2 = static_cast<float>(rule.beta2);
  const auto new_first = static_cast<float>(1 - rule.beta1);
  const auto new_second = static_cast<float>(1 - rule.beta2);
  float* const values = state.values.data();
  float* const mean = state.moments[0].data();
  float* const variance = state.moments[1].data();
  for (std::size_t i = 0; i < push.size(); ++i) {
    const float gradient = push[i] + weight_decay * values[i];
    mean[i] = beta1 * mean[i] + new_first * gradient;
    variance[i] = beta2 * variance[i] + new_second * gradient * gradient;
    values[i] = kept * values[i] - size * mean[i] / (std::sqrt(variance[i]) * scale + epsilon);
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

void Update(const UpdateRule& rule, double share, std::span<const float> push, RuleState& state) {
  while (state.moments.size() < rule.moments()) state.moments.emplace_back(state.values.size());
  const double lr = rule.lr * share;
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
