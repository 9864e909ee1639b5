// The engines of this process, and what happens to them when the process forks.
#pragma once

#include <memory>

#include "hora/base/clock.h"
#include "hora/engine/engine.h"

namespace hora::bindings {

// How often a wait looks whether Python has a signal to handle.
inline constexpr Duration kSignalCheckInterval = std::chrono::milliseconds(100);

// All with the GIL held.
bool HasEngine();
// Raises NotInitializedError. Copy it before the GIL is released.
const std::shared_ptr<Engine>& CurrentEngine();
void InstallEngine(std::shared_ptr<Engine> engine);
std::shared_ptr<Engine> RemoveEngine();  // null when there is none, or after a fork

// Groups that have formed beside the job's each have an engine of their own. To Python they are
// process sets with numbers from here on.
inline constexpr int kFirstGroup = 1 << 20;
int InstallGroup(std::shared_ptr<Engine> engine);  // its number
std::shared_ptr<Engine> RemoveGroup(int number);   // null when there is none, or after a fork
// In which a process set is, or a group. Raises NotInitializedError. Copy it as CurrentEngine's.
const std::shared_ptr<Engine>& EngineOf(int process_set);
// The set of that number; kInvalidArgument as Engine::Find.
Result<std::shared_ptr<ProcessSet>> FindSet(int process_set);

}  // namespace hora::bindings
