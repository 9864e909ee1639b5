#include "hora/shm/call_exchange.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <latch>
#include <random>
#include <thread>
#include <vector>

namespace hora {
namespace {

constexpr Duration kLongCallTimeout = std::chrono::seconds(60);

template <class Body>
void RunExchanges(int size, Body body) {
  const std::shared_ptr<Board> board = Board::Create({.size = size, .window_bytes = 4096}).value();
  std::vector<std::jthread> ranks;
  for (int rank = 0; rank < size; ++rank) {
    ranks.emplace_back([&, rank] {
      CallExchange exchange(board, rank, {.spins = 0, .yield_for = std::chrono::microseconds(5)});
      body(exchange, rank, *board);
    });
  }
}

std::byte FillerOf(int rank, std::uint64_t call) {
  return static_cast<std::byte>(call * 8 + static_cast<std::uint64_t>(rank));
}

// Posts a call, and skips it unless it is agreed. Checks the payloads of an agreed call.
bool PostCall(CallExchange& exchange, int rank, int size, std::uint64_t call, std::size_t bytes,
              Duration timeout) {
  std::byte* const payload = exchange.Begin(call, bytes);
  if (payload != nullptr) std::fill_n(payload, bytes, FillerOf(rank, call));
  if (payload == nullptr || !exchange.Post(/*signature=*/bytes, timeout)) {
    exchange.Skip(call);
    return false;
  }
  for (int peer = 0; peer < size; ++peer) {
    const std::byte* const received = exchange.PayloadOf(peer);
    EXPECT_EQ(std::count(received, received + bytes, FillerOf(peer, call)), bytes) << call;
  }
  return true;
}

TEST(CallExchange, EqualCallsAreAgreed) {
  RunExchanges(3, [](CallExchange& exchange, int rank, Board&) {
    std::uint64_t call = 0;
    for (const std::size_t bytes :
         {std::size_t{0}, std::size_t{40}, std::size_t{41}, CallExchange::kMaxPayloadBytes}) {
      for (int i = 0; i < 9; ++i)
        EXPECT_TRUE(PostCall(exchange, rank, 3, ++call, bytes, kLongCallTimeout));
    }
  });
}

TEST(CallExchange, AnotherSignatureOrASkipEndsTheWaitOfAllRanks) {
  const TimePoint start = Now();
  RunExchanges(3, [](CallExchange& exchange, int rank, Board&) {
    EXPECT_FALSE(PostCall(exchange, rank, 3, 1, rank == 2 ? 8 : 4, kLongCallTimeout));
    if (rank == 1) exchange.Skip(2);
    EXPECT_TRUE(rank == 1 || !PostCall(exchange, rank, 3, 2, 4, kLongCallTimeout));
    EXPECT_TRUE(PostCall(exchange, rank, 3, 3, 4, kLongCallTimeout));
  });
  EXPECT_LT(Now() - start, kLongCallTimeout);
}

TEST(CallExchange, ALateRankLearnsThatTheOthersHaveStoppedWaiting) {
  std::latch stopped(2);
  RunExchanges(3, [&](CallExchange& exchange, int rank, Board&) {
    if (rank == 1) stopped.wait();
    EXPECT_FALSE(
        PostCall(exchange, rank, 3, 1, 4, rank == 1 ? kLongCallTimeout : Duration::zero()));
    if (rank != 1) stopped.count_down();
    EXPECT_TRUE(PostCall(exchange, rank, 3, 2, 4, kLongCallTimeout));
  });
}

TEST(CallExchange, AnAbortEndsTheWait) {
  const TimePoint start = Now();
  RunExchanges(2, [](CallExchange& exchange, int rank, Board& board) {
    if (rank == 1) return board.Abort(1, Status(StatusCode::kPeerFailed, "failed"));
    EXPECT_FALSE(PostCall(exchange, rank, 2, 1, 4, kLongCallTimeout));
  });
  EXPECT_LT(Now() - start, kLongCallTimeout);
}

TEST(CallExchange, ARankDoesNotOverwriteAPayloadThatAPeerStillReads) {
  std::latch ran_ahead(1);
  RunExchanges(2, [&](CallExchange& exchange, int rank, Board&) {
    ASSERT_TRUE(PostCall(exchange, rank, 2, 1, 100, kLongCallTimeout));
    if (rank == 0) {
      for (std::uint64_t call = 2; call < 20; ++call) {
        EXPECT_FALSE(PostCall(exchange, rank, 2, call, 100, Duration::zero()));
      }
      return ran_ahead.count_down();
    }
    ran_ahead.wait();
    EXPECT_EQ(exchange.PayloadOf(0)[99], FillerOf(0, 1));
  });
}

TEST(CallExchange, AllRanksSeeTheSameOutcome) {
  constexpr int kRanks = 3;
  constexpr std::uint64_t kCalls = 3000;
  std::vector<std::vector<bool>> outcomes(kRanks);
  RunExchanges(kRanks, [&](CallExchange& exchange, int rank, Board&) {
    std::mt19937 random(static_cast<unsigned>(rank));
    for (std::uint64_t call = 1; call <= kCalls; ++call) {
      const auto choice = random() % 16;
      if (choice == 0) exchange.Skip(call);
      const Duration timeout = choice < 4 ? Duration::zero() : kLongCallTimeout;
      const std::size_t bytes = choice == 4 ? 8 : 200;
      outcomes[static_cast<std::size_t>(rank)].push_back(
          choice != 0 && PostCall(exchange, rank, kRanks, call, bytes, timeout));
    }
  });
  EXPECT_EQ(outcomes[0], outcomes[1]);
  EXPECT_EQ(outcomes[0], outcomes[2]);
  EXPECT_GT(std::ranges::count(outcomes[0], true), 0);
}

}  // namespace
}  // namespace hora
