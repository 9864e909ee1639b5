// Counts the cache lines that one shared-memory allreduce transfers between cores, per rank.
//
//   cache_lines [RANKS [BYTES [SMALL_ALLREDUCE_BYTES]]]
//
// Each rank is a thread that runs the real ShmBackend. The compiler reports every memory access of
// that code through ThreadSanitizer's interface, and the linker redirects memcpy. A model gives
// each rank an unlimited cache: a read is a transfer unless the rank has a copy of the line, and a
// write is a transfer unless the rank has the only copy.
#include <algorithm>
#include <barrier>
#include <bitset>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <optional>
#include <thread>
#include <unordered_map>
#include <vector>

#include "hora/collectives/shm/shm_backend.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {
namespace {

constexpr int kMaxRanks = 256;
constexpr int kWarmupCalls = 2 * kWindowsPerRank;
constexpr int kCountedCalls = 2 * kWindowsPerRank;

// The flags and windows of the board. Other memory is private to a rank or constant.
std::uintptr_t shared_begin = 0;
std::uintptr_t shared_end = 0;

std::mutex mutex;  // protects holders_by_line
std::unordered_map<std::uintptr_t, std::bitset<kMaxRanks>> holders_by_line;
std::optional<std::barrier<>> all_waiting;

thread_local int this_rank = -1;
thread_local std::uint64_t transfers = 0;
thread_local const volatile void* last_flag = nullptr;  // of the last atomic load

bool IsShared(const volatile void* memory) {
  const auto address = reinterpret_cast<std::uintptr_t>(memory);
  return this_rank >= 0 && address >= shared_begin && address < shared_end;
}

void Access(const volatile void* memory, std::size_t bytes, bool writes) {
  if (bytes == 0 || !IsShared(memory)) return;
  const auto address = reinterpret_cast<std::uintptr_t>(memory);
  const auto rank = static_cast<std::size_t>(this_rank);
  const std::lock_guard lock(mutex);
  for (std::uintptr_t line = address / 64; line <= (address + bytes - 1) / 64; ++line) {
    std::bitset<kMaxRanks>& holders = holders_by_line[line];
    if (!holders[rank] || (writes && holders.count() > 1)) ++transfers;
    if (writes) holders.reset();
    holders.set(rank);
  }
}

// A rank that polls a flag lets all other ranks run until they poll too. Thus no rank goes to
// sleep, as on a host with a core for each rank.
void LoadFlag(const volatile void* flag) {
  if (!IsShared(flag)) return;
  if (flag == last_flag) all_waiting->arrive_and_wait();
  last_flag = flag;
  Access(flag, 1, /*writes=*/false);
}

// Returns the transfers of the counted calls. Exits if a result is wrong.
std::uint64_t RunRank(const std::shared_ptr<Board>& board, int rank, std::size_t bytes,
                      const Tuning& tuning) {
  ShmBackend backend(board, {.rank = rank});
  backend.Retune(tuning);
  this_rank = rank;
  for (int i = 0; i < kWarmupCalls + kCountedCalls; ++i) {
    if (i == kWarmupCalls) transfers = 0;
    std::vector<float> values(bytes / sizeof(float), 1.0f);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call{.params = {.kind = OpKind::kAllreduce,
                                   .dtype = DType::kFloat32,
                                   .reduce_op = ReduceOp::kSum},
                        .size = board->size(),
                        .bytes_per_rank = {stream.size()},
                        .inputs = {stream},
                        .outputs = {stream}};
    const auto is_sum = [&](float value) { return value == static_cast<float>(board->size()); };
    if (!backend.Execute(call).ok() || !std::ranges::all_of(values, is_sum)) {
      std::fprintf(stderr, "cache_lines: the allreduce failed on rank %d\n", rank);
      std::_Exit(1);
    }
  }
  all_waiting->arrive_and_drop();
  return transfers;
}

int CountCacheLines(int ranks, std::size_t bytes, const Tuning& tuning) {
  if (ranks < 2 || ranks > kMaxRanks || bytes == 0 || bytes % sizeof(float) != 0) {
    std::fprintf(stderr, "cache_lines: RANKS must be 2 to %d, and BYTES a positive multiple of 4\n",
                 kMaxRanks);
    return 2;
  }
  const BoardOptions options{.size = ranks, .window_bytes = 64u << 10};
  const Result<std::shared_ptr<Board>> board = Board::Create(options);
  if (!board) {
    std::fprintf(stderr, "cache_lines: %s\n", board.error().message().c_str());
    return 1;
  }
  shared_begin = reinterpret_cast<std::uintptr_t>(&(*board)->flags(0));
  for (const Lane lane : {Lane::kUrgent, Lane::kBulk}) {
    const std::span last = (*board)->window(lane, ranks - 1, kWindowsPerRank - 1);
    shared_end = std::max(shared_end, reinterpret_cast<std::uintptr_t>(last.data() + last.size()));
  }
  all_waiting.emplace(ranks);
  std::vector<std::uint64_t> by_rank(static_cast<std::size_t>(ranks));
  {
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < ranks; ++rank) {
      threads.emplace_back([&, rank] {
        by_rank[static_cast<std::size_t>(rank)] = RunRank(*board, rank, bytes, tuning);
      });
    }
  }
  double mean = 0;
  for (const std::uint64_t count : by_rank) mean += static_cast<double>(count) / ranks;
  std::printf("{\"ranks\":%d,\"bytes\":%zu,\"lines_per_rank\":%.0f}\n", ranks, bytes,
              mean / kCountedCalls);
  return 0;
}

}  // namespace

// Replaces the SIMD kernel, which is not instrumented. Supports only sums of floats.
void Reduce(const ReduceSpec& /*spec*/, std::span<const std::byte* const> sources,
            std::span<std::byte* const> destinations, std::size_t count) {
  std::vector<float> sums(count);
  for (const std::byte* source : sources) {
    Access(source, count * sizeof(float), /*writes=*/false);
    for (std::size_t i = 0; i < count; ++i) sums[i] += reinterpret_cast<const float*>(source)[i];
  }
  for (std::byte* destination : destinations) {
    Access(destination, count * sizeof(float), /*writes=*/true);
    std::ranges::copy(sums, reinterpret_cast<float*>(destination));
  }
}

}  // namespace hora

// The compiler and the linker define these names.
// NOLINTBEGIN
extern "C" {

void* __real_memmove(void* to, const void* from, std::size_t bytes);

void* __wrap_memmove(void* to, const void* from, std::size_t bytes) {
  hora::Access(from, bytes, false);
  hora::Access(to, bytes, true);
  return __real_memmove(to, from, bytes);
}
void* __wrap_memcpy(void* to, const void* from, std::size_t bytes) {
  return __wrap_memmove(to, from, bytes);
}

void __tsan_init() {}
void __tsan_func_entry(void*) {}
void __tsan_func_exit() {}
void __tsan_vptr_update(void*, void*) {}
void __tsan_atomic_thread_fence(int) { __atomic_thread_fence(__ATOMIC_SEQ_CST); }
void __tsan_read_range(void* memory, std::size_t bytes) { hora::Access(memory, bytes, false); }
void __tsan_write_range(void* memory, std::size_t bytes) { hora::Access(memory, bytes, true); }

#define HORA_TRACE_ACCESS(bytes)                                                \
  void __tsan_read##bytes(void* memory) { hora::Access(memory, bytes, false); } \
  void __tsan_write##bytes(void* memory) { hora::Access(memory, bytes, true); }
HORA_TRACE_ACCESS(1)
HORA_TRACE_ACCESS(2)
HORA_TRACE_ACCESS(4)
HORA_TRACE_ACCESS(8)
HORA_TRACE_ACCESS(16)

#define HORA_TRACE_UPDATE(bits, name, builtin)                                                   \
  auto __tsan_atomic##bits##_##name(std::uint##bits##_t* flag, std::uint##bits##_t value, int) { \
    hora::Access(flag, 1, true);                                                                 \
    return builtin(flag, value, __ATOMIC_SEQ_CST);                                               \
  }
#define HORA_TRACE_ATOMIC(bits)                                                            \
  auto __tsan_atomic##bits##_load(const std::uint##bits##_t* flag, int) {                  \
    hora::LoadFlag(flag);                                                                  \
    return __atomic_load_n(flag, __ATOMIC_SEQ_CST);                                        \
  }                                                                                        \
  int __tsan_atomic##bits##_compare_exchange_strong(std::uint##bits##_t* flag,             \
                                                    std::uint##bits##_t* expected,         \
                                                    std::uint##bits##_t value, int, int) { \
    hora::Access(flag, 1, true);                                                           \
    return __atomic_compare_exchange_n(flag, expected, value, false, __ATOMIC_SEQ_CST,     \
                                       __ATOMIC_SEQ_CST);                                  \
  }                                                                                        \
  int __tsan_atomic##bits##_compare_exchange_weak(std::uint##bits##_t* flag,               \
                                                  std::uint##bits##_t* expected,           \
                                                  std::uint##bits##_t value, int, int) {   \
    return __tsan_atomic##bits##_compare_exchange_strong(flag, expected, value, 0, 0);     \
  }                                                                                        \
  HORA_TRACE_UPDATE(bits, store, __atomic_store_n)                                         \
  HORA_TRACE_UPDATE(bits, exchange, __atomic_exchange_n)                                   \
  HORA_TRACE_UPDATE(bits, fetch_add, __atomic_fetch_add)                                   \
  HORA_TRACE_UPDATE(bits, fetch_sub, __atomic_fetch_sub)
HORA_TRACE_ATOMIC(8)
HORA_TRACE_ATOMIC(32)
HORA_TRACE_ATOMIC(64)

}  // extern "C"
// NOLINTEND

int main(int argc, char** argv) {
  const auto argument = [&](int index, std::uint64_t fallback) -> std::uint64_t {
    return index < argc ? std::strtoull(argv[index], nullptr, 10) : fallback;
  };
  return hora::CountCacheLines(static_cast<int>(argument(1, 128)), argument(2, 4096),
                               {.small_allreduce_bytes = argument(3, hora::kDefaultSmallBytes)});
}
