// Runs random programs of shared-memory collectives under random schedules.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <optional>

#include "hora/collectives/shm/shm_backend.h"
#include "scheduler/seeds.h"
#include "shm_sim/simulated_host.h"

namespace hora::sim {
namespace {

constexpr int kCallsPerProgram = 12;

// One collective, described equally on all ranks.
struct CallSpec {
  int number = 0;
  OpKind kind = OpKind::kAllreduce;
  int root = 0;
  std::vector<std::uint64_t> bytes_per_rank;
  std::optional<int> absent;
  bool is_in_place = false;
  bool has_plan = false;  // the ranks reduce in each other's tensors
};

CallSpec RandomCall(Random& random, int number, int size) {
  using enum OpKind;
  CallSpec spec{.number = number,
                .kind = random.Pick(std::array{kAllreduce, kAllreduce, kBroadcast, kBroadcast,
                                               kAllgather, kReducescatter, kAlltoall}),
                .root = random.Below(size)};
  const bool has_one_size = spec.kind == kAllreduce || spec.kind == kBroadcast;
  const int sizes = has_one_size ? 1 : spec.kind == kAlltoall ? size * size : size;
  const int most = random.Pick(std::array{14, 40, has_one_size ? 500 : 150});
  for (int i = 0; i < sizes; ++i) {
    spec.bytes_per_rank.push_back(random.OneIn(8) ? 0 : sizeof(float) * random.Between(1, most));
  }
  spec.is_in_place = has_one_size && random.OneIn(2);
  if (spec.kind != kAllreduce) return spec;
  spec.has_plan = spec.is_in_place && random.OneIn(3);
  if (!spec.has_plan && random.OneIn(5)) spec.absent = random.Below(size);
  return spec;
}

// One rank's arguments of a call. Every call reuses the same memory, so a peer that accesses the
// memory after the call has returned causes a data race.
class RankCall {
 public:
  RankCall(const CallSpec& spec, int rank, int size, std::span<std::byte> memory)
      : spec_(spec), rank_(rank), size_(size), free_(memory) {
    call_ = {.params = {.kind = spec.kind}, .size = size, .bytes_per_rank = spec.bytes_per_rank};
    call_.params.root_rank = spec.root;
    if (spec.absent) call_.absent = RankSet::Of(*spec.absent);
    AddOperands();
    if (!spec.has_plan) return;
    constexpr std::size_t kStride = SimulatedHost::kTensorBytes;
    plan_ = {.digest = 1,
             .ranges = {{memory.data() - rank * kStride, kStride, BytesAt(0)}},
             .bytes = BytesAt(0)};
    call_.in_place = &plan_;
  }

  // Runs the call and, if it succeeds, checks the outputs.
  Status Run(Scheduler& scheduler, ShmBackend& backend) {
    std::vector<ByteStream> outputs = call_.outputs;
    if (Status status = backend.Execute(call_); !status.ok()) return status;
    for (std::size_t i = 0; i < outputs.size(); ++i) {
      std::vector<float> found(expected_[i].size());
      outputs[i].Gather(0, std::as_writable_bytes(std::span(found)));
      scheduler.Expect(found == expected_[i], "wrong result in output {} of call {} ({})", i,
                       spec_.number, ToString(spec_.kind));
    }
    return Status::Ok();
  }

 private:
  std::size_t BytesAt(int index) const { return spec_.bytes_per_rank[index]; }

  std::vector<float> Block(int from, int to, std::size_t bytes) const {
    std::vector<float> values(bytes / sizeof(float));
    for (std::size_t i = 0; i < values.size(); ++i) {
      values[i] = static_cast<float>(Mix(i, spec_.number, from, to) % 1024);
    }
    return values;
  }

  std::vector<float> Sum(int to, std::size_t bytes) const {
    std::vector<float> sum(bytes / sizeof(float));
    for (int from = 0; from < size_; ++from) {
      if (from == spec_.absent) continue;
      std::ranges::transform(sum, Block(from, to, bytes), sum.begin(), std::plus());
    }
    return sum;
  }

  // Every other call has two tensors per stream, like a fused batch.
  ByteStream Allocate(std::size_t bytes) {
    const std::span<std::byte> memory = free_.first(bytes);
    free_ = free_.subspan(bytes);
    const std::size_t split = spec_.number % 2 * (bytes / 12 * sizeof(float));
    return split == 0 ? ByteStream({memory})
                      : ByteStream({memory.first(split), memory.subspan(split)});
  }

  void AddInput(const std::vector<float>& values) {
    const std::span<const std::byte> bytes = std::as_bytes(std::span(values));
    call_.inputs.emplace_back(Allocate(bytes.size())).Scatter(0, bytes);
  }

  void AddOutput(std::vector<float> expected) {
    call_.outputs.push_back(spec_.is_in_place ? call_.inputs[0]
                                              : Allocate(expected.size() * sizeof(float)));
    expected_.push_back(std::move(expected));
  }

  void AddOperands() {
    switch (spec_.kind) {
      case OpKind::kAllreduce:
        AddInput(Block(rank_, 0, BytesAt(0)));
        return AddOutput(Sum(0, BytesAt(0)));
      case OpKind::kBroadcast:
        AddInput(Block(rank_, 0, BytesAt(0)));
        return AddOutput(Block(spec_.root, 0, BytesAt(0)));
      case OpKind::kAllgather:
        AddInput(Block(rank_, 0, BytesAt(rank_)));
        for (int from = 0; from < size_; ++from) AddOutput(Block(from, 0, BytesAt(from)));
        return;
      case OpKind::kReducescatter:
        for (int to = 0; to < size_; ++to) AddInput(Block(rank_, to, BytesAt(to)));
        return AddOutput(Sum(rank_, BytesAt(rank_)));
      default:
        for (int peer = 0; peer < size_; ++peer) {
          AddInput(Block(rank_, peer, BytesAt(rank_ * size_ + peer)));
          AddOutput(Block(peer, rank_, BytesAt(peer * size_ + rank_)));
        }
    }
  }

  const CallSpec& spec_;
  const int rank_;
  const int size_;
  std::span<std::byte> free_;
  CollectiveCall call_;
  InPlacePlan plan_;
  std::vector<std::vector<float>> expected_;  // by output
};

// A list of random calls with random tunables.
class Program {
 public:
  Program(Scheduler& scheduler, SimulatedHost& host) : scheduler_(scheduler), host_(host) {
    Random& random = scheduler.random();
    tuning_.chunk_bytes = 64u << random.Below(4);
    tuning_.small_allreduce_bytes = random.Pick(std::array{0, 128, 512});
    for (int number = 0; number < kCallsPerProgram; ++number) {
      const CallSpec& spec = calls_.emplace_back(RandomCall(random, number, host.size()));
      scheduler.Trace(fmt::format("call {}: {} of up to {} bytes", number, ToString(spec.kind),
                                  std::ranges::max(spec.bytes_per_rank)));
    }
  }

  std::unique_ptr<ShmBackend> Open(int rank, Lane lane, PreemptionHooks preemption = {}) const {
    auto backend = std::make_unique<ShmBackend>(
        host_.board(), ShmLaneOptions{.lane = lane,
                                      .rank = rank,
                                      .wait = host_.wait(),
                                      .timeout = SimulatedHost::kTimeout,
                                      .preemption = std::move(preemption)});
    backend->Retune(tuning_);
    return backend;
  }

  Status Run(int number, int rank, Lane lane, ShmBackend& backend) const {
    constexpr std::size_t kLaneBytes = SimulatedHost::kTensorBytes / kLaneCount;
    const auto memory = host_.tensors(rank).subspan(static_cast<int>(lane) * kLaneBytes);
    return RankCall(calls_[number], rank, host_.size(), memory.first(kLaneBytes))
        .Run(scheduler_, backend);
  }

  void ExpectOk(const Status& status) const {
    scheduler_.Expect(status.ok(), "{}", status.ToString());
  }

 private:
  Scheduler& scheduler_;
  SimulatedHost& host_;
  Tuning tuning_;
  std::vector<CallSpec> calls_;
};

void RunOneLane(Scheduler& scheduler) {
  SimulatedHost host(scheduler);
  const Program program(scheduler, host);
  host.RunRanks([&](int rank) {
    const auto backend = program.Open(rank, Lane::kBulk);
    for (int call = 0; call < kCallsPerProgram; ++call) {
      host.RunRound(call,
                    [&] { program.ExpectOk(program.Run(call, rank, Lane::kBulk, *backend)); });
    }
  });
}

TEST(ShmSimulation, CollectivesHaveNoRaceAndLoseNoWakeup) { RunSeeds(600, RunOneLane); }

TEST(ShmSimulation, SameSeedGivesTheSameSchedule) {
  for (std::uint64_t seed = 1; seed <= 5; ++seed) {
    EXPECT_EQ(RunSeed(seed, RunOneLane).transcript, RunSeed(seed, RunOneLane).transcript);
  }
}

// In each round, an urgent call becomes ready at a random point of a bulk call.
TEST(ShmSimulation, UrgentCallsPreemptBulkCalls) {
  RunSeeds(200, [](Scheduler& scheduler) {
    SimulatedHost host(scheduler);
    const Program program(scheduler, host);
    int announced = 0;  // the number of urgent calls that some rank has begun
    host.RunRanks([&](int rank) {
      const auto urgent = program.Open(rank, Lane::kUrgent);
      int round = 0;
      int finished = 0;
      const auto is_requested = [&] {
        if (scheduler.random().OneIn(50)) announced = std::max(announced, round + 1);
        return finished == round && announced > round;
      };
      const auto run_urgent = [&] {
        announced = std::max(announced, ++finished);
        host.board()->RingAll(rank, /*urgent=*/true);
        return program.Run(2 * round + 1, rank, Lane::kUrgent, *urgent);
      };
      const auto bulk = program.Open(rank, Lane::kBulk, {is_requested, run_urgent});
      for (; round < kCallsPerProgram / 2; ++round) {
        host.RunRound(round, [&] {
          program.ExpectOk(program.Run(2 * round, rank, Lane::kBulk, *bulk));
          if (finished == round) program.ExpectOk(run_urgent());
        });
      }
    });
  });
}

// Two ranks stop and abort at random calls. All ranks must fail promptly with the same cause.
TEST(ShmSimulation, AbortEndsEveryWaitWithTheFirstCause) {
  RunSeeds(200, [](Scheduler& scheduler) {
    SimulatedHost host(scheduler);
    const Program program(scheduler, host);
    std::vector<int> aborts_at(host.size(), kCallsPerProgram);
    const int first = scheduler.random().Below(kCallsPerProgram - 1);
    for (const int call : {first, first + scheduler.random().Below(2)}) {
      aborts_at[scheduler.random().Below(host.size())] = call;
    }
    const TimePoint deadline = scheduler.now() + SimulatedHost::kTimeout / 2;
    host.RunRanks([&](int rank) {
      const auto backend = program.Open(rank, Lane::kBulk);
      Board& board = *host.board();
      Status status;
      for (int call = 0; call < aborts_at[rank] && status.ok(); ++call) {
        status = program.Run(call, rank, Lane::kBulk, *backend);
      }
      if (status.ok()) {
        board.Abort(rank, Error(StatusCode::kPeerFailed, "rank {} has stopped", rank));
        status = board.abort_status();
      }
      scheduler.Expect(scheduler.now() < deadline, "lost wakeup: the abort did not end a wait");
      scheduler.Expect(status.message() == fmt::format("rank {} has stopped", board.abort_origin()),
                       "unexpected error: {}", status.ToString());
    });
  });
}

}  // namespace
}  // namespace hora::sim
