// The happens-before relation between the work of streams.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace cuda_simulator {

// The point after the first `tasks` tasks of a stream.
struct Position {
  std::size_t stream = 0;
  std::uint64_t tasks = 0;
};

// For each stream, the latest position that is known to have been reached.
class VectorClock {
 public:
  bool Includes(Position position) const {
    return position.tasks <= (position.stream < tasks_.size() ? tasks_[position.stream] : 0);
  }

  void Advance(Position position) {
    if (position.stream >= tasks_.size()) tasks_.resize(position.stream + 1);
    tasks_[position.stream] = std::max(tasks_[position.stream], position.tasks);
  }

  void Join(const VectorClock& other) {
    for (std::size_t stream = 0; stream < other.tasks_.size(); ++stream) {
      Advance({stream, other.tasks_[stream]});
    }
  }

 private:
  std::vector<std::uint64_t> tasks_;
};

}  // namespace cuda_simulator
