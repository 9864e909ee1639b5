#include "hora/parameter_server/update_rule.h"

#include <gtest/gtest.h>

#include <array>

namespace hora {
namespace {

using Kind = UpdateRule::Kind;

// `expected` is the result of three torch.optim steps from (1, -2) with the gradients below.
struct Case {
  const char* name;
  UpdateRule rule;
  std::array<float, 2> expected;
};

class UpdateRuleTest : public testing::TestWithParam<Case> {};

TEST_P(UpdateRuleTest, MatchesTorchOptim) {
  RuleState state{.values = {1, -2}, .moments = {}, .updates = 0};
  for (const auto& gradient : {std::array{0.5f, -1.0f}, {0.25f, 2.0f}, {-1.0f, 0.0f}}) {
    Update(GetParam().rule, 1, gradient, state);
  }
  EXPECT_EQ(state.updates, 3u);
  EXPECT_EQ(state.moments.size(), GetParam().rule.moments());
  EXPECT_NEAR(state.values[0], GetParam().expected[0], 1e-6);
  EXPECT_NEAR(state.values[1], GetParam().expected[1], 1e-6);
}

INSTANTIATE_TEST_SUITE_P(
    Rules, UpdateRuleTest,
    testing::Values(
        Case{"Sgd", {.kind = Kind::kSgd, .lr = 0.1}, {1.02500000f, -2.10000000f}},
        Case{"Momentum",
             {.kind = Kind::kSgd, .lr = 0.1, .weight_decay = 0.01, .beta1 = 0.9, .beta2 = 0.5},
             {0.88669339f, -1.91082427f}},
        Case{"Nesterov",
             {.kind = Kind::kNesterov, .lr = 0.1, .beta1 = 0.9},
             {0.95030000f, -2.19810000f}},
        Case{"Adam",
             {.kind = Kind::kAdam,
              .lr = 0.1,
              .weight_decay = 0.01,
              .beta1 = 0.9,
              .beta2 = 0.999,
              .epsilon = 1e-8},
             {0.82584777f, -1.96239318f}},
        Case{"AdamW",
             {.kind = Kind::kAdamW,
              .lr = 0.1,
              .weight_decay = 0.01,
              .beta1 = 0.9,
              .beta2 = 0.999,
              .epsilon = 1e-8},
             {0.82471386f, -1.95907955f}}),
    [](const auto& each) { return std::string(each.param.name); });

TEST(UpdateRule, ScaleMultipliesTheLearningRate) {
  RuleState state{.values = {1}, .moments = {}, .updates = 0};
  Update({.kind = Kind::kAdd}, 0.25, std::array{4.0f}, state);
  EXPECT_EQ(state.values[0], 2);
  Update({.kind = Kind::kSgd, .lr = 0.5}, 0.5, std::array{4.0f}, state);
  EXPECT_EQ(state.values[0], 1);
}

}  // namespace
}  // namespace hora
