#include "collectives/plugin_fake.h"

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <stdexcept>
#include <string>
#include <vector>

#include "hora/collectives/plugin/plugin_table.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {
namespace {

struct Contribution {
  const std::byte* input = nullptr;
  std::byte* buffer = nullptr;
  const std::uint64_t* bytes = nullptr;  // by rank
};

// State shared by the ranks of one group.
struct GroupState {
  std::mutex mutex;
  std::condition_variable changed;
  std::vector<Contribution> contributions;
  std::vector<std::byte> scratch;
  int arrived = 0;
  std::uint64_t round = 0;
  bool aborted = false;
};

std::mutex groups_mutex;
std::map<std::string, std::weak_ptr<GroupState>> groups;

void RecordBufferSize(std::uint64_t bytes) {
  std::uint64_t largest = FakeBehavior().largest;
  while (bytes > largest && !FakeBehavior().largest.compare_exchange_weak(largest, bytes)) {
  }
}

class FakeGroup {
 public:
  static plugin::Description Describe() {
    return {.text = "threads of one process", .unavailable_reason = ""};
  }

  static bool Reduces(hora_plugin_element element) noexcept {
    const auto dtype = static_cast<DType>(element.dtype);
    const auto op = static_cast<ReduceOp>(element.reduce_op);
    const bool adds = op == ReduceOp::kSum || op == ReduceOp::kProduct;
    const bool integer = dtype <= DType::kInt64;
    const bool wide = dtype == DType::kFloat32 || dtype == DType::kFloat64;
    return FakeBehavior().reduces && (integer || (wide && adds));
  }

  explicit FakeGroup(const hora_plugin_group& options)
      : rank_(static_cast<std::size_t>(options.rank)),
        size_(static_cast<std::size_t>(options.size)),
        timeout_(options.timeout_ms) {
    TryStore(options);
    const std::lock_guard lock(groups_mutex);
    state_ = groups[options.name].lock();
    if (state_ != nullptr) return;
    state_ = std::make_shared<GroupState>();
    state_->contributions.resize(size_);
    groups[options.name] = state_;
  }

  void Abort() noexcept {
    const std::lock_guard lock(state_->mutex);
    state_->aborted = true;
    state_->changed.notify_all();
  }

  void Allreduce(void* buffer, std::uint64_t count, hora_plugin_element element) {
    const ReduceSpec spec{.dtype = static_cast<DType>(element.dtype),
                          .op = static_cast<ReduceOp>(element.reduce_op)};
    ++FakeBehavior().allreduces;
    RecordBufferSize(count * SizeOf(spec.dtype));
    std::vector<std::byte> result(count * SizeOf(spec.dtype));
    Exchange({.buffer = static_cast<std::byte*>(buffer)}, [&] {
      std::vector<const std::byte*> sources;
      for (const Contribution& contribution : state_->contributions)
        sources.push_back(contribution.buffer);
      std::byte* const to = result.data();
      Reduce(spec, sources, {&to, 1}, count);
    });
    if (count > 0) std::memcpy(buffer, result.data(), result.size());
  }

  void Broadcast(void* buffer, std::uint64_t bytes, int root) {
    RecordBufferSize(bytes);
    Exchange({.buffer = static_cast<std::byte*>(buffer)}, [&] {
      const auto from = static_cast<std::size_t>(root);
      if (rank_ == from || bytes == 0) return;
      std::memcpy(buffer, state_->contributions[from].buffer, bytes);
    });
  }

  void Allgather(const void* input, void* output, const std::uint64_t* bytes_by_rank) {
    ++FakeBehavior().data_movements;
    Exchange({.input = static_cast<const std::byte*>(input)}, [&] {
      RecordBufferSize(Total(bytes_by_rank));
      auto* to = static_cast<std::byte*>(output);
      for (std::size_t rank = 0; rank < size_; ++rank) {
        const std::uint64_t bytes = bytes_by_rank[rank];
        if (bytes > 0) std::memcpy(to, state_->contributions[rank].input, bytes);
        to += bytes;
      }
    });
  }

  void Alltoall(const void* input, const std::uint64_t* bytes_to, void* output,
                const std::uint64_t* bytes_from) {
    ++FakeBehavior().data_movements;
    Exchange({.input = static_cast<const std::byte*>(input), .bytes = bytes_to}, [&] {
      RecordBufferSize(std::max(Total(bytes_to), Total(bytes_from)));
      auto* to = static_cast<std::byte*>(output);
      for (std::size_t rank = 0; rank < size_; ++rank) {
        const Contribution& other = state_->contributions[rank];
        const std::uint64_t begin =
            std::accumulate(other.bytes, other.bytes + rank_, std::uint64_t{0});
        const std::uint64_t bytes = bytes_from[rank];
        if (other.bytes[rank_] != bytes) std::abort();  // the ranks disagree
        if (bytes > 0) std::memcpy(to, other.input + begin, bytes);
        to += bytes;
      }
    });
  }

 private:
  // Exercises the store callbacks: each rank sets one key and reads all keys.
  static void TryStore(const hora_plugin_group& options) {
    hora_plugin_error error{};
    const auto require = [&](int code) {
      if (code != 0) throw std::runtime_error(error.text);
    };
    const std::string own = std::to_string(options.rank);
    require(options.set(options.store, own.c_str(), own.data(), own.size(), &error));
    for (int rank = 0; rank < options.size; ++rank) {
      char value[8];
      std::size_t bytes = sizeof(value);
      const std::string key = std::to_string(rank);
      require(options.get(options.store, key.c_str(), value, &bytes, &error));
      if (std::string(value, bytes) != key) throw std::runtime_error("the store has another value");
    }
  }

  std::uint64_t Total(const std::uint64_t* bytes) const {
    return std::accumulate(bytes, bytes + size_, std::uint64_t{0});
  }

  // Waits until all ranks are at the same point.
  void Barrier() {
    std::unique_lock lock(state_->mutex);
    const std::uint64_t round = state_->round;
    if (++state_->arrived == static_cast<int>(size_)) {
      state_->arrived = 0;
      ++state_->round;
      state_->changed.notify_all();
    }
    const bool in_time = state_->changed.wait_for(
        lock, timeout_, [&] { return state_->round != round || state_->aborted; });
    if (state_->aborted) throw std::runtime_error("the group was aborted");
    if (!in_time) throw std::runtime_error("timed out waiting for a rank");
  }

  // Publishes this rank's buffers and calls `read` between two barriers.
  void Exchange(const Contribution& own, const std::function<void()>& read) {
    int fail = 1;
    if (FakeBehavior().fails_at.compare_exchange_strong(fail, 0)) {
      throw std::runtime_error("injected fault");
    }
    state_->contributions[rank_] = own;
    Barrier();
    read();
    Barrier();
  }

  const std::size_t rank_;
  const std::size_t size_;
  const std::chrono::milliseconds timeout_;
  std::shared_ptr<GroupState> state_;
};

}  // namespace

PluginFakeBehavior& FakeBehavior() {
  static PluginFakeBehavior behavior;
  return behavior;
}

const hora_plugin* FakePlugin() {
  static constexpr auto kTable = plugin::TableOf<FakeGroup>("fake");
  return &kTable;
}

}  // namespace hora
