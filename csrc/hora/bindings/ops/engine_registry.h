// The engines of this process and their handling of fork(). All functions require the GIL.
#pragma once

#include <cstdint>
#include <memory>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/clock.h"
#include "hora/engine/engine.h"

namespace hora::bindings {

// The interval at which a blocking wait checks for Python signals.
inline constexpr Duration kSignalCheckInterval = std::chrono::milliseconds(100);

bool HasEngine();
// Returns the job's engine, or raises NotInitializedError. Copy it before releasing the GIL.
const std::shared_ptr<Engine>& CurrentEngine();
void InstallEngine(std::shared_ptr<Engine> engine);
std::shared_ptr<Engine> RemoveEngine();  // null if there is none, or in a forked child

// A standalone group has its own engine, from a rendezvous or derived from another group. Python
// refers to it by a process set id of at least kFirstGroup.
inline constexpr int kFirstGroup = 1 << 20;
int InstallGroup(std::shared_ptr<Engine> engine);  // returns the group's id
std::shared_ptr<Engine> RemoveGroup(int id);       // null if there is none, or in a forked child
// Like CurrentEngine, but returns the engine of a process set or standalone group.
const std::shared_ptr<Engine>& EngineOf(int process_set);
// Returns the process set with this id. Fails like Engine::Find.
Result<std::shared_ptr<ProcessSet>> FindSet(int process_set);
std::shared_ptr<ProcessSet> SetOrRaise(int process_set);  // like FindSet, but raises its error

// Returns the Metrics of all engines, including the groups that this rank has left meanwhile.
// Raises like CurrentEngine if there is no engine.
using Counters = std::vector<std::pair<std::string_view, std::uint64_t>>;
Counters SumOfCounters();

}  // namespace hora::bindings
