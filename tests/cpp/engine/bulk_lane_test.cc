// Tests that urgent operations overtake bulk ones and that both give correct results.

#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <latch>
#include <mutex>
#include <random>
#include <thread>

#include "hora/base/format.h"
#include "hora/collectives/shm/shm_backend.h"
#include "hora/engine/job_config.h"
#include "hora/engine/process_set.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::RankContext;
using testing::RankGroupOptions;
using testing::RunRanks;

constexpr Duration kTimeout = std::chrono::seconds(60);
constexpr std::size_t kLarge = 300'000;  // floats; spans several windows
constexpr std::size_t kSmall = 16;

TimePoint Deadline() { return SteadyClock::Instance().Now() + kTimeout; }

// An observer that records batch names and blocks the batch named `held` until Open is called.
class Gate final : public Observer {
 public:
  explicit Gate(std::string held = {}) : held_(std::move(held)) {}

  void OnBatchBegin(const OpLabel& label, std::size_t, std::uint64_t) override {
    {
      const std::lock_guard lock(mutex_);
      batches_.emplace_back(label.name);
    }
    if (label.name != held_) return;
    reached_.store(true);
    const TimePoint deadline = Deadline();
    while (!open_.load() && SteadyClock::Instance().Now() < deadline) YieldCore();
  }

  void AwaitReached() const {
    const TimePoint deadline = Deadline();
    while (!reached_.load() && SteadyClock::Instance().Now() < deadline) YieldCore();
    EXPECT_TRUE(reached_.load());
  }
  void Open() { open_.store(true); }
  std::vector<std::string> batches() const {
    const std::lock_guard lock(mutex_);
    return batches_;
  }

 private:
  const std::string held_;
  std::atomic<bool> reached_{false};
  std::atomic<bool> open_{false};
  mutable std::mutex mutex_;
  std::vector<std::string> batches_;
};

// The ranks of one process set without engines, each with its own observer.
class Lanes : public ::testing::Test {
 protected:
  void Make(std::vector<Observer*> observers) {
    const Config config;
    const int size = static_cast<int>(observers.size());
    auto board = Board::Create({.size = size, .window_bytes = 64u << 10}).value();
    for (int rank = 0; rank < size; ++rank) {
      Tunables tunables = TunablesOf(config);
      sets_.push_back(ProcessSet::Make(
          ProcessSetOptions{.rank = rank,
                            .layout = HostLayout({size}),
                            .board = board,
                            .tunables = tunables,
                            .config = config,
                            .resources = {.ranks_sharing_cores = size},
                            .observer = observers[static_cast<std::size_t>(rank)]}));
    }
  }

  void TearDown() override {
    std::vector<std::jthread> leaving;
    for (auto& set : sets_) leaving.emplace_back([&set] { EXPECT_OK(set->Leave()); });
  }

  std::shared_ptr<Handle> Allreduce(int rank, const std::string& name, std::vector<float>& values,
                                    int priority = 0, bool will_wait = false) {
    const TensorView view{.data = reinterpret_cast<std::byte*>(values.data()),
                          .dtype = DType::kFloat32,
                          .device = {},
                          .shape = {static_cast<std::int64_t>(values.size())}};
    TensorEntry entry;
    entry.request = {
        .name = name,
        .params = {.dtype = DType::kFloat32, .priority = priority, .shape = view.shape},
        .first_dims = {}};
    entry.input = entry.output = view;
    entry.handle = std::make_shared<Handle>(name);
    auto handle = entry.handle;
    const Status status = set(rank).Submit(std::move(entry), will_wait);
    EXPECT_OK(status);
    return handle;
  }

  Status Wait(int rank, const Handle& handle) {
    EXPECT_EQ(set(rank).Wait(handle, Deadline()), WakeReason::kWoken);
    return handle.status();
  }

  ProcessSet& set(int rank) { return *sets_[static_cast<std::size_t>(rank)]; }

  std::vector<std::shared_ptr<ProcessSet>> sets_;
};

// CTest label: tsan-ci
TEST_F(Lanes, ASmallOperationOvertakesALargeOne) {
  Gate free, held("large");
  Make({&free, &held});
  std::vector<float> large[2], small[2];
  for (int rank = 0; rank < 2; ++rank) {
    large[rank].assign(kLarge, 1.0f);
    small[rank].assign(kSmall, 2.0f);
  }
  std::jthread other([&] {
    const auto slow = Allreduce(1, "large", large[1]);
    held.AwaitReached();  // this rank's background thread is now in the batch
    const auto quick = Allreduce(1, "small", small[1], 0, true);
    EXPECT_OK(Wait(1, *quick));
    EXPECT_FALSE(slow->done());
    held.Open();
    EXPECT_OK(Wait(1, *slow));
  });
  // A single thread: while it waits for the large operation, it must also run the small one.
  const auto slow = Allreduce(0, "large", large[0]);
  const auto quick = Allreduce(0, "small", small[0]);
  EXPECT_OK(Wait(0, *slow));
  EXPECT_OK(Wait(0, *quick));
  other.join();
  EXPECT_EQ(large[0], std::vector<float>(kLarge, 2.0f));
  EXPECT_EQ(small[1], std::vector<float>(kSmall, 4.0f));
}

// CTest label: tsan-ci
TEST_F(Lanes, PriorityOverridesSize) {
  Gate free, held("large");
  Make({&free, &held});
  std::vector<float> large[2], urgent[2];
  for (int rank = 0; rank < 2; ++rank) {
    large[rank].assign(kSmall, 1.0f);
    urgent[rank].assign(kLarge, 2.0f);
  }
  std::jthread other([&] {
    const auto slow = Allreduce(1, "large", large[1], -1);  // small, but low priority
    held.AwaitReached();
    const auto quick = Allreduce(1, "urgent", urgent[1], 1, true);
    EXPECT_OK(Wait(1, *quick));
    EXPECT_FALSE(slow->done());
    held.Open();
    EXPECT_OK(Wait(1, *slow));
  });
  const auto slow = Allreduce(0, "large", large[0], -1);
  const auto quick = Allreduce(0, "urgent", urgent[0], 1);
  EXPECT_OK(Wait(0, *slow));
  EXPECT_OK(Wait(0, *quick));
  other.join();
  EXPECT_EQ(urgent[0], std::vector<float>(kLarge, 4.0f));
}

// CTest label: tsan-ci
TEST_F(Lanes, OperationsOfOneAgreementRunByPriority) {
  Gate held("first");
  Make({&held});
  std::vector<std::vector<float>> values(5, std::vector<float>(kSmall, 1.0f));
  const auto first = Allreduce(0, "first", values[0], 1, true);
  std::jthread waiter([&] { EXPECT_OK(Wait(0, *first)); });
  held.AwaitReached();  // the next submissions form one agreement
  std::vector<std::shared_ptr<Handle>> handles;
  int number = 1;
  for (const int priority : {1, 3, 2}) {
    const std::string name = fmt::format("priority {}", priority);
    // Different scale factors prevent fusion.
    std::vector<float>& tensor = values[static_cast<std::size_t>(number++)];
    TensorEntry entry;
    const TensorView view{.data = reinterpret_cast<std::byte*>(tensor.data()),
                          .dtype = DType::kFloat32,
                          .device = {},
                          .shape = {kSmall}};
    entry.request = {.name = name,
                     .params = {.dtype = DType::kFloat32,
                                .priority = priority,
                                .prescale = 1.0 + priority,
                                .shape = view.shape},
                     .first_dims = {}};
    entry.input = entry.output = view;
    entry.handle = std::make_shared<Handle>(name);
    handles.push_back(entry.handle);
    ASSERT_OK(set(0).Submit(std::move(entry), /*will_wait=*/true));
  }
  held.Open();
  for (const auto& handle : handles) EXPECT_OK(Wait(0, *handle));
  EXPECT_EQ(held.batches(),
            (std::vector<std::string>{"first", "priority 3", "priority 2", "priority 1"}));
}

// CTest label: tsan-ci
TEST_F(Lanes, BulkOperationsOfDifferentPrioritiesAreNotFused) {
  Gate held("first");
  Make({&held});
  std::vector<std::vector<float>> values(5, std::vector<float>(kLarge, 1.0f));
  const auto first = Allreduce(0, "first", values[0], 1);
  held.AwaitReached();  // the next submissions form one agreement
  const std::vector handles{Allreduce(0, "low", values[1], -2), Allreduce(0, "high", values[2], 0),
                            Allreduce(0, "also low", values[3], -2),
                            Allreduce(0, "middle", values[4], -1)};
  held.Open();
  for (const auto& handle : handles) EXPECT_OK(Wait(0, *handle));
  EXPECT_EQ(held.batches(), (std::vector<std::string>{"first", "high", "middle", "low"}));
}

// CTest label: tsan-ci
TEST_F(Lanes, AbortFailsEveryHandleOfBothLanes) {
  Gate free, held("large");
  Make({&free, &held});
  std::vector<float> large[2], small(kSmall, 1.0f);
  for (auto& values : large) values.assign(kLarge, 1.0f);
  std::jthread other([&] {
    const auto slow = Allreduce(1, "large", large[1]);
    held.AwaitReached();
    set(1).Abort(1, Error(StatusCode::kPeerFailed, "rank 1 was stopped"));
    held.Open();
    EXPECT_EQ(Wait(1, *slow).message(), "rank 1 was stopped");
  });
  const auto quick = Allreduce(0, "small", small);
  const auto slow = Allreduce(0, "large", large[0]);  // the abort may follow at once
  EXPECT_EQ(Wait(0, *slow).message(), "rank 1 was stopped");
  EXPECT_EQ(Wait(0, *quick).message(), "rank 1 was stopped");
}

// Random sizes on both sides of urgent_bytes, priorities, submission orders and will_wait flags.
TEST(LanesOfEngines, RandomMixturesAreExact) {
  RankGroupOptions options{.size = 3, .config = {}};
  options.config.data_plane.urgent_bytes = 4096;
  options.config.data_plane.window_bytes = 16384;
  RunRanks(options, [](RankContext& self) {
    std::mt19937 shared(7), own(static_cast<unsigned>(self.rank()));
    for (int round = 0; round < 60; ++round) {
      std::vector<std::vector<float>> values;
      std::vector<int> priorities;
      for (int i = 0; i < 12; ++i) {
        const std::size_t count = shared() % 3 == 0 ? 1 + shared() % 40000 : 1 + shared() % 600;
        values.emplace_back(count, static_cast<float>(self.rank() + i));
        priorities.push_back(static_cast<int>(shared() % 5) - 2);
      }
      std::vector<int> order(values.size());
      for (int i = 0; i < static_cast<int>(order.size()); ++i)
        order[static_cast<std::size_t>(i)] = i;
      std::ranges::shuffle(order, own);
      std::vector<std::shared_ptr<Handle>> handles(values.size());
      for (const int i : order) {
        auto& tensor = values[static_cast<std::size_t>(i)];
        const auto bytes = std::as_writable_bytes(std::span(tensor));
        Request request{.name = fmt::format("t{}", i),
                        .params = {.dtype = DType::kFloat32,
                                   .priority = priorities[static_cast<std::size_t>(i)],
                                   .shape = {static_cast<std::int64_t>(tensor.size())}},
                        .first_dims = {}};
        const bool waits = own() % 3 == 0;
        handles[static_cast<std::size_t>(i)] = self.Submit(std::move(request), bytes, bytes, waits);
      }
      std::ranges::shuffle(order, own);
      for (const int i : order) {
        ASSERT_OK(self.Wait(handles[static_cast<std::size_t>(i)]));
        const auto& tensor = values[static_cast<std::size_t>(i)];
        ASSERT_EQ(std::ranges::count(tensor, static_cast<float>(3 + 3 * i)),
                  static_cast<std::ptrdiff_t>(tensor.size()));
      }
    }
  });
}

// The background thread leaves the lane to a waiter, which may have gone to sleep meanwhile.
// CTest label: tsan-ci
TEST(BulkLane, NotifiesWhenItStopsWithWorkLeft) {
  TensorQueue queue;
  Observer observer;
  BulkLane lane(std::make_unique<Executor>(
                    ExecutorOptions{},
                    std::make_unique<ShmBackend>(Board::Create({}).value(), ShmLaneOptions{}),
                    nullptr, queue, observer),
                /*timed=*/false);
  lane.Add({.agreed = {}, .tuning = Tuning{}});
  bool is_free = false;
  int calls = 0;
  const auto stops_on_second_call = [&] { return ++calls > 1; };
  EXPECT_OK(lane.Run(stops_on_second_call, [&] { is_free = lane.needs_runner(); }));
  EXPECT_TRUE(is_free);
}

}  // namespace
}  // namespace hora
