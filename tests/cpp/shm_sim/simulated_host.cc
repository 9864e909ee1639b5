#include "shm_sim/simulated_host.h"

#include <array>
#include <cstdlib>

namespace hora::sim {
namespace {

constexpr Duration kMaxRoundTime = std::chrono::milliseconds(500);
constexpr Duration kPauseBetweenRounds = 2 * kMaxRoundTime;

std::shared_ptr<Board> RandomBoard(Random& random) {
  const int most = random.OneIn(4) ? MemoryModel::kMaxThreads : 4;
  return Board::Create({.size = random.Between(2, most),
                        .window_bytes = std::size_t{128} << random.Below(3),
                        .commit = Commit::kOnAccess})
      .value();
}

WaitPolicy RandomWaitPolicy(Random& random) {
  return {.spins = random.Pick(std::array{0, 0, 2, 20}),
          .yield_for = std::chrono::microseconds(random.Pick(std::array{0, 0, 100}))};
}

}  // namespace

SimulatedHost::SimulatedHost(Scheduler& scheduler)
    : scheduler_(scheduler),
      board_(RandomBoard(scheduler.random())),
      wait_(RandomWaitPolicy(scheduler.random())),
      pause_seed_(scheduler.random().Next()),
      tensors_(static_cast<std::byte*>(std::aligned_alloc(4096, size() * kTensorBytes))),
      memory_(scheduler) {
  scheduler.Trace(fmt::format("{} ranks, windows of {} bytes, {} spins", size(),
                              board_->window_bytes(), wait_.spins));
  // The header is the page before the flags, and the windows come last.
  const std::byte* const begin = reinterpret_cast<std::byte*>(&board_->flags(0)) - 4096;
  const std::span<std::byte> last = board_->window(Lane::kBulk, size() - 1, kWindowsPerRank - 1);
  memory_.Share({begin, last.data() + last.size()}, "the board");
  memory_.Share({tensors_, size() * kTensorBytes}, "the tensors");
  for (int rank = 0; rank < size(); ++rank) {
    memory_.Share(tensors(rank), fmt::format("the tensors of rank {}", rank));
    memory_.Share(std::as_bytes(std::span(&board_->flags(rank), 1)),
                  fmt::format("the flags of rank {}", rank));
    for (int index = 0; index < kWindowsPerRank; ++index) {
      for (const Lane lane : {Lane::kUrgent, Lane::kBulk}) {
        memory_.Share(board_->window(lane, rank, index),
                      fmt::format("{} window {} of rank {}",
                                  lane == Lane::kBulk ? "bulk" : "urgent", index, rank));
      }
    }
  }
}

std::span<std::byte> SimulatedHost::tensors(int rank) const {
  return {tensors_ + rank * kTensorBytes, kTensorBytes};
}

void SimulatedHost::RunRanks(const std::function<void(int rank)>& body) {
  std::vector<int> threads;
  for (int rank = 0; rank < size(); ++rank) {
    Process& process = scheduler_.AddProcess(fmt::format("rank {}", rank), 0);
    threads.push_back(scheduler_.Spawn(process, [&body, rank] { body(rank); }));
  }
  for (const int thread : threads) scheduler_.Join(thread);
}

void SimulatedHost::RunRound(int round, const std::function<void()>& body) {
  const auto index = static_cast<std::size_t>(round);
  if (last_begin_.size() <= index) last_begin_.resize(index + 1);
  last_begin_[index] = scheduler_.now();
  body();
  const Duration late = scheduler_.now() - last_begin_[index];
  scheduler_.Expect(late < kMaxRoundTime,
                    "lost wakeup: round {} ended {:.1f} s after the last rank had begun it", round,
                    Seconds(late));
  if (Mix(pause_seed_, round) % 4 == 0) scheduler_.Sleep(kPauseBetweenRounds);
}

}  // namespace hora::sim
