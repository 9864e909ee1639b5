// Tests how the engine batches small operations that have the hint Handle::expects_more.
#include <gtest/gtest.h>

#include <chrono>
#include <map>
#include <thread>
#include <vector>

#include "hora/base/format.h"
#include "support/awaiting.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::RankContext;

std::shared_ptr<Handle> SubmitGradient(RankContext& self, int number, std::vector<float>& values) {
  TensorEntry entry;
  entry.request = {.name = fmt::format("gradient {}", number),
                   .params = {.priority = -1, .shape = {std::ssize(values)}}};
  entry.input = entry.output = {.data = reinterpret_cast<std::byte*>(values.data()),
                                .dtype = DType::kFloat32,
                                .shape = entry.request.params.shape};
  const auto handle = entry.handle = std::make_shared<Handle>(entry.request.name);
  handle->set_expects_more(true);
  EXPECT_OK(self.set().Submit(std::move(entry), /*will_wait=*/false));
  return handle;
}

std::uint64_t BatchCount(RankContext& self) {
  const auto values = self.engine().metrics().Values();
  return std::map(values.begin(), values.end()).at("batches");
}

TEST(SmallGradients, ShareBatchesBetweenHosts) {
  testing::RunRanks({.size = 3, .hosts = {2, 1}}, [](RankContext& self) {
    using std::chrono::milliseconds;
    std::vector gradients(100, std::vector<float>(16, 1.0f));
    std::vector<std::shared_ptr<Handle>> handles;
    const std::uint64_t before = BatchCount(self);
    const TimePoint began = Now();
    EXPECT_OK(self.Wait(self.Barrier("all ranks have read the clock")));
    for (int number = 0; std::vector<float> & gradient : gradients) {
      std::this_thread::sleep_for(milliseconds(1));  // computes the gradient
      handles.push_back(SubmitGradient(self, number++, gradient));
    }
    // Each rank ends a batch at most every 50 ms, and once when it waits.
    EXPECT_OK(self.Wait(handles.back()));
    const auto periods = static_cast<std::uint64_t>((Now() - began) / milliseconds(50));
    EXPECT_LE(BatchCount(self) - before, 3 * (periods + 1));
    for (const auto& handle : handles) EXPECT_OK(self.Wait(handle));
    EXPECT_EQ(gradients, std::vector(100, std::vector<float>(16, 3.0f)));
  });
}

TEST(SmallGradients, AreReducedWithoutAFlushOrAWaiter) {
  testing::RunRanks({.size = 2, .hosts = {1, 1}}, [](RankContext& self) {
    std::vector<float> gradient(16, 1.0f);
    for (int step = 0; step < 3; ++step) {
      const auto handle = SubmitGradient(self, 0, gradient);
      EXPECT_TRUE(Eventually([&] { return handle->done(); }));
      EXPECT_OK(self.Wait(handle));
    }
    EXPECT_EQ(gradient, std::vector<float>(16, 8.0f));
  });
}

}  // namespace
}  // namespace hora
