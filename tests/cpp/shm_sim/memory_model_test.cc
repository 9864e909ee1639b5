// Verifies that the simulation detects the faults that it is meant to detect.
#include "shm_sim/memory_model.h"

#include <gtest/gtest.h>

#include "scheduler/seeds.h"
#include "shm_sim/simulated_host.h"

namespace hora::sim {
namespace {

// Runs `body` on two threads that share `words`. Returns the transcript of the first failing seed,
// or an empty string.
std::string FirstFailure(const std::function<void(MemoryModel&, int self, int* words)>& body) {
  for (std::uint64_t seed = 1; seed <= 30; ++seed) {
    const SeedResult result = RunSeed(seed, [&](Scheduler& scheduler) {
      int words[2] = {};
      MemoryModel memory(scheduler);
      memory.Share(std::as_bytes(std::span(words)), "the words");
      const int first = scheduler.Spawn(scheduler.process(), [&] { body(memory, 0, words); });
      const int second = scheduler.Spawn(scheduler.process(), [&] { body(memory, 1, words); });
      scheduler.Join(first);
      scheduler.Join(second);
    });
    if (!result.has_passed) return result.transcript;
  }
  return "";
}

TEST(MemoryModel, PublishingNeedsReleaseAndAcquire) {
  const auto publish = [](int store_order, int load_order) {
    return FirstFailure([=](MemoryModel& memory, int self, int* words) {
      if (self == 0) {
        memory.Access(&words[0], sizeof(int), /*is_write=*/true);
        memory.Store(&words[1], sizeof(int), 1, store_order);
      } else if (memory.Load(&words[1], sizeof(int), load_order) == 1) {
        memory.Access(&words[0], sizeof(int), /*is_write=*/false);
      }
    });
  };
  EXPECT_EQ(publish(__ATOMIC_RELEASE, __ATOMIC_ACQUIRE), "");
  EXPECT_NE(publish(__ATOMIC_RELAXED, __ATOMIC_ACQUIRE).find("data race"), std::string::npos);
  EXPECT_NE(publish(__ATOMIC_RELEASE, __ATOMIC_RELAXED).find("data race"), std::string::npos);
}

TEST(MemoryModel, LoadOvertakesStoreUnlessSequentiallyConsistent) {
  const auto store_then_load = [](int order) {
    int missed = 0;
    return FirstFailure([&](MemoryModel& memory, int self, int* words) {
      memory.Store(&words[self], sizeof(int), 1, order);
      if (memory.Load(&words[1 - self], sizeof(int), __ATOMIC_SEQ_CST) == 0) ++missed;
      Scheduler::Current()->Preempt();
      Scheduler::Current()->Expect(missed < 2, "neither thread saw the other's store");
    });
  };
  EXPECT_EQ(store_then_load(__ATOMIC_SEQ_CST), "");
  EXPECT_NE(store_then_load(__ATOMIC_RELEASE).find("neither thread"), std::string::npos);
}

// Fails if the linker has taken the library's code instead of the instrumented code.
TEST(MemoryModel, ObservesTheCodeUnderTest) {
  const SeedResult result = RunSeed(1, [](Scheduler& scheduler) {
    SimulatedHost host(scheduler);
    host.RunRanks([&](int) { host.board()->RecordCores(0, CoreSet()); });
  });
  EXPECT_NE(result.transcript.find("data race"), std::string::npos) << result.transcript;
}

}  // namespace
}  // namespace hora::sim
