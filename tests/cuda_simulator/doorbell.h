// A counter that all processes of the simulation share, and on which they wait for messages.
#pragma once

#include <cstdint>

namespace cuda_simulator {

std::uint32_t DoorbellCount();
void RingDoorbell();
// Blocks while the count equals `count`, for at most a second.
void AwaitDoorbell(std::uint32_t count);

}  // namespace cuda_simulator
