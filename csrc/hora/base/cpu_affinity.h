// Which core a thread is on, and how it leaves one that somebody else needs.
#pragma once

#include <functional>
#include <optional>

namespace hora {

int CurrentCore();  // -1: the system does not say

// Moves the calling thread to the first core that it may run on and that is not `taken`, and
// returns it; nothing where there is none. From there the system may move it on as before. Costs
// some microseconds.
std::optional<int> MoveToCore(const std::function<bool(int)>& taken);

}  // namespace hora
