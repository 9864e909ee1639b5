// Runs the exchange of signatures and data under random schedules, with late and disagreeing ranks.
#include "hora/shm/call_exchange.h"

#include <gtest/gtest.h>

#include <array>
#include <optional>

#include "hora/tensor/byte_stream.h"
#include "scheduler/seeds.h"
#include "shm_sim/simulated_host.h"

namespace hora::sim {
namespace {

constexpr int kExchangedCalls = 24;

struct ExchangedCall {
  std::size_t bytes = 0;
  int skipping_rank = -1;
  int mismatching_rank = -1;
  bool has_short_timeout = false;
  std::optional<bool> is_agreed;  // as seen by the first rank that finishes the call
};

std::vector<std::byte> PayloadFor(int number, int rank, std::size_t bytes) {
  return std::vector(bytes, static_cast<std::byte>(number * MemoryModel::kMaxThreads + rank));
}

// Copies with a ByteStream, whose accesses the memory model observes.
bool Exchange(Scheduler& scheduler, CallExchange& exchange, const ExchangedCall& call, int number,
              int rank, int size) {
  if (rank == call.skipping_rank) return false;
  std::byte* const own = exchange.Begin(number, call.bytes);
  if (own == nullptr) return false;
  std::vector<std::byte> buffer = PayloadFor(number, rank, call.bytes);
  ByteStream stream({buffer});
  stream.Gather(0, {own, call.bytes});
  const Duration timeout = call.has_short_timeout
                               ? scheduler.RandomDuration({}, std::chrono::microseconds(100))
                               : SimulatedHost::kTimeout;
  if (!exchange.Post(call.bytes + (rank == call.mismatching_rank ? 1 : 0), timeout)) return false;
  for (int from = 0; from < size; ++from) {
    stream.Scatter(0, {exchange.PayloadOf(from), call.bytes});
    scheduler.Expect(buffer == PayloadFor(number, from, call.bytes),
                     "wrong payload of rank {} in call {}", from, number);
  }
  return true;
}

// Long runs of calls that are not agreed make a rank reuse the slot of its last agreed call.
std::vector<ExchangedCall> RandomCalls(Random& random, int size) {
  std::vector<ExchangedCall> calls(kExchangedCalls + 1);
  const int fault_period = random.Pick(std::array{2, 3, 10});
  for (ExchangedCall& call : calls) {
    call.bytes = random.Pick(std::array{0, 40, 40, 200});
    if (random.OneIn(fault_period)) call.skipping_rank = random.Below(size);
    if (random.OneIn(2 * fault_period)) call.mismatching_rank = random.Below(size);
    call.has_short_timeout = random.OneIn(fault_period);
  }
  return calls;
}

TEST(ShmSimulation, AllRanksSeeTheSameOutcomeOfACallExchange) {
  RunSeeds(600, [](Scheduler& scheduler) {
    SimulatedHost host(scheduler);
    std::vector<ExchangedCall> calls = RandomCalls(scheduler.random(), host.size());
    host.RunRanks([&](int rank) {
      CallExchange exchange(host.board(), rank, host.wait());
      for (int number = 1; number <= kExchangedCalls; ++number) {
        ExchangedCall& call = calls[number];
        host.RunRound(number, [&] {
          const bool is_agreed = Exchange(scheduler, exchange, call, number, rank, host.size());
          if (!is_agreed) exchange.Skip(number);
          scheduler.Expect(call.is_agreed.value_or(is_agreed) == is_agreed,
                           "the ranks see different outcomes of call {}", number);
          call.is_agreed = is_agreed;
        });
      }
    });
    for (int number = 1; number <= kExchangedCalls; ++number) {
      const ExchangedCall& call = calls[number];
      const bool ranks_differ = call.skipping_rank >= 0 || call.mismatching_rank >= 0;
      const bool follows_agreement = number == 1 || *calls[number - 1].is_agreed;
      const bool must_agree = !ranks_differ && !call.has_short_timeout && follows_agreement;
      scheduler.Expect(*call.is_agreed ? !ranks_differ : !must_agree, "wrong outcome of call {}",
                       number);
    }
  });
}

}  // namespace
}  // namespace hora::sim
