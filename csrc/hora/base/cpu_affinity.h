// Querying and changing the CPU core of the calling thread.
#pragma once

#include <functional>
#include <optional>

namespace hora {

int CurrentCore();  // -1 if unknown

// Migrates the calling thread to the first core in its affinity mask that is not `taken`. Returns
// that core, or nullopt if there is none. The mask is restored afterwards, so the scheduler may
// move the thread again. Takes a few microseconds.
std::optional<int> MoveToCore(const std::function<bool(int)>& taken);

}  // namespace hora
