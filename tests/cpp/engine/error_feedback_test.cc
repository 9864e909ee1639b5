#include "hora/engine/lanes/error_feedback.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

namespace hora {
namespace {

TEST(ErrorFeedbackStore, KeepsWhatIsLostOfEachTensor) {
  ErrorFeedbackStore memory;
  const std::span<float> weight = memory.Of("weight", 0, 3);
  EXPECT_EQ(std::ranges::count(weight, 0.0f), 3);
  weight[1] = 5;
  memory.Of("group", 1, 2)[0] = 7;
  EXPECT_EQ(memory.Of("weight", 0, 3).data(), weight.data());
  EXPECT_EQ(memory.Of("weight", 0, 3)[1], 5);
  std::vector<std::string> seen;
  memory.ForEach([&](const std::string& name, std::uint32_t tensor, std::span<float> errors) {
    if (!errors.empty()) seen.push_back(name + std::to_string(tensor));
  });
  EXPECT_EQ(seen, (std::vector<std::string>{"group1", "weight0"}));
}

TEST(ErrorFeedbackStore, BeginsAnewWithAnotherShape) {
  ErrorFeedbackStore memory;
  memory.Of("weight", 0, 3)[0] = 5;
  EXPECT_EQ(memory.Of("weight", 0, 4)[0], 0);
  EXPECT_TRUE(memory.Of("empty", 0, 0).empty());
}

}  // namespace
}  // namespace hora
