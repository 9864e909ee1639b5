// A fake plugin for ranks that are threads. In each operation, the ranks pass a barrier and copy
// from each other's memory.
#pragma once

#include <atomic>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora {

// Settings and counters of the fake. Change the settings only while no operation is running.
struct PluginFakeBehavior {
  bool reduces = true;           // integers, and sums and products of floats
  std::atomic<int> fails_at{0};  // 1: the next call of any rank fails
  std::atomic<int> allreduces{0};
  std::atomic<int> data_movements{0};     // allgathers and alltoalls
  std::atomic<std::uint64_t> largest{0};  // size of the largest buffer in any call
};
PluginFakeBehavior& FakeBehavior();

const hora_plugin* FakePlugin();

}  // namespace hora
