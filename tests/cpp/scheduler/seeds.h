// Runs a simulation for many seeds, and reports the first seed that fails.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "scheduler/scheduler.h"

namespace hora::sim {

using Scenario = std::function<void(Scheduler& scheduler)>;

struct SeedResult {
  bool has_passed = false;
  std::string transcript;
};

// Runs `scenario` as the first thread of a new Scheduler. It uses a child process, so a seed does
// not depend on earlier seeds, and a crash or an endless loop is an ordinary failure.
SeedResult RunSeed(std::uint64_t seed, const Scenario& scenario);

// Runs the seeds from 1 to `count`, and fails the current test with the first failing seed.
// HORA_SIM_SEED=<seed> runs only that seed and prints its transcript. HORA_SIM_SEEDS=<n> replaces
// `count`.
void RunSeeds(int count, const Scenario& scenario);

}  // namespace hora::sim
