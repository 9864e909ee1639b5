// Pauses, partitions, broken connections and crashes in simulated jobs.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <map>
#include <span>

#include "cluster_sim/simulated_job.h"
#include "scheduler/seeds.h"

namespace hora::sim {
namespace {

using std::chrono::seconds;
using Worker = SimulatedJob::Worker;
using Workers = SimulatedJob::Workers;

constexpr int kSteps = 5;
constexpr Duration kForever = std::chrono::minutes(30);
constexpr Duration kMaxDisturbance = seconds(20);
// Connecting and the rendezvous after it each get the start timeout.
constexpr Duration kFailedStartTime = 2 * env::kStartTimeoutSeconds.default_value() + seconds(10);
// A failure must reach all ranks within this time after some rank can know of it.
constexpr Duration kSpreadTime = seconds(1);

void DisturbAtRandom(Scheduler& scheduler, SimulatedJob& job) {
  Random& random = scheduler.random();
  const Duration duration = scheduler.RandomDuration({}, kMaxDisturbance);
  const int host = random.Below(job.hosts() + 1);
  switch (random.Below(5)) {
    case 0:
      return job.Pause(random.Pick(job.Select())->process, duration);
    case 1:
      for (Worker* const worker : job.Select()) {
        if (worker->process.host == host) job.Pause(worker->process, duration);
      }
      if (host == job.hosts()) job.Pause(job.launcher(), duration);
      return;
    case 2:
      return job.Isolate(host, duration);
    default:
      return job.Cut(host, (host + random.Between(1, job.hosts())) % (job.hosts() + 1), duration);
  }
}

// Expects that each worker fails between the two times, and blames only `suspects`.
void ExpectFailure(Scheduler& scheduler, SimulatedJob& job, const Workers& workers,
                   TimePoint earliest, TimePoint latest, const Workers& suspects) {
  job.AwaitOutcomes(workers, /*generation=*/0, latest);
  const Workers all = job.Select();
  for (const Worker* const worker : workers) {
    const auto& [status, time] = worker->outcomes.at(0);
    const std::string& name = worker->process.name;
    scheduler.Expect(time >= earliest, "{} has failed {:.3f} s too early: {}", name,
                     Seconds(earliest - time), status.message());
    const std::vector<int> blamed = status.ranks().ranks();
    const auto is_suspect = [&](int rank) { return std::ranges::count(suspects, all[rank]) > 0; };
    scheduler.Expect(!blamed.empty() && std::ranges::all_of(blamed, is_suspect),
                     "{} blames the wrong ranks ({}): {}", name, StrJoin(blamed), status.message());
  }
}

// Starts a generation that runs until a fault, and returns once all ranks are training.
void StartEndlessTraining(Scheduler& scheduler, SimulatedJob& job) {
  job.StartGeneration(job.Select(), job.Training(SimulatedJob::kUnlimitedSteps), /*is_last=*/false);
  for (const Worker* const worker : job.Select()) job.AwaitSteps(*worker, 0);
  // The start timeout applies to a neighbor until its first heartbeat has arrived.
  scheduler.Sleep(std::chrono::milliseconds(50));
  job.AwaitSteps(*scheduler.random().Pick(job.Select()), scheduler.random().Below(kSteps));
}

void ExpectRecovery(SimulatedJob& job, const Workers& members) {
  const int generation = job.StartGeneration(members, job.Training(2), /*is_last=*/true);
  job.ExpectSuccess(members, generation, seconds(30));
}

void SurviveDisturbances(Scheduler& scheduler) {
  SimulatedJob job(scheduler, {{"HORA_START_TIMEOUT_SECONDS", "300"}}, /*min_hosts=*/1);
  job.StartGeneration(job.Select(), job.Training(kSteps), /*is_last=*/true);
  Random& random = scheduler.random();
  for (int step = random.Between(-2, kSteps); step <= kSteps; step += random.Below(kSteps)) {
    job.AwaitSteps(*random.Pick(job.Select()), step);
    DisturbAtRandom(scheduler, job);
  }
  job.ExpectSuccess(job.Select(), /*generation=*/0, seconds(200));
}

// The disturbances also hit the startup and the shutdown.
TEST(ClusterSimulationExtended, JobSurvivesPausesAndOutages) { RunSeeds(100, SurviveDisturbances); }

// The faults also hit connections that are opening or resuming.
TEST(ClusterSimulationExtended, JobSurvivesResetsAndFirewalls) {
  RunSeeds(150, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {{"HORA_START_TIMEOUT_SECONDS", "300"}}, /*min_hosts=*/2);
    job.StartGeneration(job.Select(), job.Training(2 * kSteps), /*is_last=*/true);
    Random& random = scheduler.random();
    if (random.OneIn(3)) job.Refuse(random.Below(job.hosts()), seconds(1));
    for (int step = 0; step < 2 * kSteps - 1; step += random.Below(2)) {
      job.AwaitSteps(*random.Pick(job.Select()), step);
      if (step == 2 && random.OneIn(4)) job.Refuse(random.Below(job.hosts()), seconds(1));
      for (int faults = random.Between(1, 3); faults > 0; --faults) job.BreakConnection();
    }
    job.ExpectSuccess(job.Select(), /*generation=*/0, seconds(100));
  });
}

TEST(ClusterSimulation, SameSeedGivesTheSameRun) {
  for (std::uint64_t seed = 1; seed <= 5; ++seed) {
    const std::string first = RunSeed(seed, SurviveDisturbances).transcript;
    EXPECT_EQ(first, RunSeed(seed, SurviveDisturbances).transcript);
    EXPECT_NE(first.find("context switches"), std::string::npos) << first;
  }
}

// Ctrl-Z stops all processes for longer than the timeouts. It reaches one host late.
TEST(ClusterSimulation, TimeOfAStoppedObserverDoesNotCount) {
  RunSeeds(30, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler,
                     {{"HORA_HEARTBEAT_SECONDS", "5"}, {"HORA_STALL_ABORT_SECONDS", "10"}},
                     /*min_hosts=*/2);
    job.StartGeneration(job.Select(), job.Training(2 * kSteps), /*is_last=*/true);
    job.AwaitSteps(*job.Select().back(), scheduler.random().Between(1, kSteps));
    const int late_host = scheduler.random().Below(job.hosts());
    const TimePoint end = scheduler.now() + seconds(30);
    for (const bool is_late : {false, true}) {
      for (Worker* const worker : job.Select()) {
        if ((worker->process.host == late_host) != is_late) continue;
        const Duration jitter = scheduler.RandomDuration({}, std::chrono::milliseconds(250));
        job.Pause(worker->process, end + jitter - scheduler.now());
      }
      scheduler.Sleep(scheduler.RandomDuration({}, seconds(2)));
    }
    job.ExpectSuccess(job.Select(), /*generation=*/0, seconds(40));
  });
}

TEST(ClusterSimulation, HeartbeatsContinueWhileRanksCompute) {
  RunSeeds(10, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {{"HORA_HEARTBEAT_SECONDS", "2"}}, /*min_hosts=*/2);
    const auto body = [&](Worker& worker, Engine& engine) {
      if (Status status = job.Train(worker, engine, 1); !status.ok()) return status;
      scheduler.Sleep(scheduler.RandomDuration(seconds(4), seconds(8)));
      return job.Train(worker, engine, 1);
    };
    job.StartGeneration(job.Select(), body, /*is_last=*/true);
    job.ExpectSuccess(job.Select(), /*generation=*/0, seconds(30));
    scheduler.Expect(job.log().empty(), "a healthy job logs: {}", job.log());
  });
}

TEST(ClusterSimulation, SilentHostCausesAWarningAndOperationsFailAtTheirTimeout) {
  RunSeeds(20, [](Scheduler& scheduler) {
    constexpr Duration kTimeout = seconds(30);
    SimulatedJob job(scheduler, {{"HORA_STALL_ABORT_SECONDS", "30"}}, /*min_hosts=*/2);
    StartEndlessTraining(scheduler, job);
    const int host = scheduler.random().Below(job.hosts());
    job.Isolate(host, kForever);
    const TimePoint now = scheduler.now();
    job.AwaitOutcomes(job.Select(), /*generation=*/0, now + kTimeout + seconds(10));
    for (const Worker* const worker : job.Select()) {
      scheduler.Expect(worker->outcomes.at(0).time > now + kTimeout - seconds(1),
                       "{} has failed before its timeout", worker->process.name);
    }
    const std::string warning = fmt::format("host host{} has been silent", host);
    scheduler.Expect(job.log().find(warning) != std::string::npos, "no warning names the host");
  });
}

// The job may not use the link, or may connect over it only later.
TEST(ClusterSimulation, LinkThatLosesOneDirectionHangsNoRank) {
  RunSeeds(40, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {{"HORA_HEARTBEAT_SECONDS", "4"}}, /*min_hosts=*/2);
    job.StartGeneration(job.Select(), job.Training(2 * kSteps), /*is_last=*/true);
    Random& random = scheduler.random();
    job.AwaitSteps(*random.Pick(job.Select()), random.Between(-1, kSteps));
    const int from = random.Below(job.hosts());
    job.Cut(from, (from + random.Between(1, job.hosts() - 1)) % job.hosts(), kForever);
    job.AwaitOutcomes(job.Select(), /*generation=*/0, scheduler.now() + kFailedStartTime);
  });
}

// The real launcher also reports the exit to the ranks. Without that, the start timeout applies.
TEST(ClusterSimulation, OthersRecoverFromACrashDuringStartup) {
  RunSeeds(40, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {}, /*min_hosts=*/1);
    job.StartGeneration(job.Select(), job.Training(SimulatedJob::kUnlimitedSteps), false);
    Worker* const victim = scheduler.random().Pick(job.Select());
    const Workers others = job.Select([&](const Worker& each) { return &each != victim; });
    job.AwaitSteps(*victim, -1);
    job.Kill(victim->process);
    job.AwaitOutcomes(others, /*generation=*/0, scheduler.now() + kFailedStartTime);
    ExpectRecovery(job, others);
  });
}

TEST(ClusterSimulation, KilledRankIsNamedWithinASecondAndTheOthersRecover) {
  RunSeeds(60, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {}, /*min_hosts=*/1);
    StartEndlessTraining(scheduler, job);
    Worker* const victim = scheduler.random().Pick(job.Select());
    const Workers others = job.Select([&](const Worker& each) { return &each != victim; });
    job.Kill(victim->process);
    const TimePoint now = scheduler.now();
    ExpectFailure(scheduler, job, others, now, now + kSpreadTime, {victim});
    ExpectRecovery(job, others);
  });
}

// Runs asynchronous allreduces, some of them compressed. Each has its own priority, and thus batch.
Status ReduceSeveralBatches(Scheduler& scheduler, ProcessSet& set) {
  constexpr int kBatches = 5;
  constexpr std::int64_t kCount = 4000;
  std::vector<std::vector<float>> tensors(kBatches);
  std::vector<std::shared_ptr<Handle>> handles;
  Status status;
  for (int i = 0; i < kBatches && status.ok(); ++i) {
    tensors[i].assign(kCount, static_cast<float>(i + 1));
    TensorEntry entry;
    entry.request = {.name = fmt::format("batch {}", i),
                     .params = {.priority = -1 - i, .shape = Shape{kCount}}};
    if (i >= 3) entry.request.params.compression.codec = Codec::kFloat16;
    entry.input = entry.output = {reinterpret_cast<std::byte*>(tensors[i].data()), DType::kFloat32,
                                  Device(), Shape{kCount}};
    const auto handle = entry.handle = std::make_shared<Handle>(entry.request.name);
    status = set.Submit(std::move(entry), /*will_wait=*/false);
    if (status.ok()) handles.push_back(handle);
  }
  for (int i = 0; i < std::ssize(handles); ++i) {
    // The background thread runs the lane meanwhile.
    if (scheduler.random().OneIn(3)) scheduler.Sleep(std::chrono::milliseconds(1));
    while (!handles[i]->done()) set.Wait(*handles[i], Now() + kForever);
    if (!handles[i]->status().ok()) {
      status = handles[i]->status();
      continue;
    }
    const auto sum = static_cast<float>((i + 1) * set.size());
    scheduler.Expect(std::ranges::count(tensors[i], sum) == kCount, "batch {} is wrong", i);
  }
  return status;
}

// Requires that every batch has one operation.
bool HasSeveralBatchesInFlight(const Engine& engine) {
  const auto values = engine.metrics().Values();
  const std::map metrics(values.begin(), values.end());
  return metrics.at("batches") >= metrics.at("completed") + 2;
}

TEST(ClusterSimulation, RankKilledWithSeveralBatchesInFlightIsNamedAndTheOthersRecover) {
  RunSeeds(30, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {}, /*min_hosts=*/2);
    Worker* const victim = scheduler.random().Pick(job.Select());
    const Engine* victims_engine = nullptr;
    const auto body = [&](Worker& worker, Engine& engine) {
      if (&worker == victim) victims_engine = &engine;
      Status status;
      for (; status.ok(); ++worker.steps) status = ReduceSeveralBatches(scheduler, engine.global());
      return status;
    };
    job.StartGeneration(job.Select(), body, /*is_last=*/false);
    const TimePoint deadline = scheduler.now() + seconds(10);
    while (victim->outcomes.empty() &&
           (victim->steps < 2 || !HasSeveralBatchesInFlight(*victims_engine))) {
      scheduler.Expect(scheduler.now() < deadline, "the batches do not overlap");
      scheduler.Sleep(scheduler.RandomDuration({}, std::chrono::milliseconds(1)));
    }
    scheduler.Expect(victim->outcomes.empty(), "the job has failed without a fault");
    const Workers others = job.Select([&](const Worker& each) { return &each != victim; });
    job.Kill(victim->process);
    const TimePoint now = scheduler.now();
    ExpectFailure(scheduler, job, others, now, now + kSpreadTime, {victim});
    ExpectRecovery(job, others);
  });
}

// Sends this rank's number to the next of `ranks`, and receives that of the previous one.
Status PassAroundRing(Scheduler& scheduler, ProcessSet& set, const std::vector<int>& ranks) {
  const auto index = static_cast<std::size_t>(std::ranges::find(ranks, set.rank()) - ranks.begin());
  const int next = ranks[(index + 1) % ranks.size()];
  const int previous = ranks[(index + ranks.size() - 1) % ranks.size()];
  const std::array sent{set.rank()};
  std::array received{-1};
  const std::array handles{std::make_shared<Handle>("send"), std::make_shared<Handle>("recv")};
  Status status = set.Send(next, /*tag=*/0, std::as_bytes(std::span(sent)), handles[0]);
  if (!status.ok()) return status;
  status =
      set.Receive(previous, /*tag=*/0, std::as_writable_bytes(std::span(received)), handles[1]);
  if (!status.ok()) return status;
  for (const std::shared_ptr<Handle>& handle : handles) {
    while (!handle->done()) set.Wait(*handle, Now() + kForever);
    if (!handle->status().ok()) return handle->status();
  }
  scheduler.Expect(received[0] == previous, "wrong message from rank {}", previous);
  return Status::Ok();
}

TEST(ClusterSimulation, GroupsAndTransfersWithoutAKilledRankKeepWorking) {
  RunSeeds(40, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {}, /*min_hosts=*/1);
    const Workers all = job.Select();
    std::vector<int> survivors = RankSet::AllOf(static_cast<int>(all.size())).ranks();
    const int victim = scheduler.random().Pick(survivors);
    std::erase(survivors, victim);
    const auto body = [&](Worker& worker, Engine& engine) {
      if (&worker == all[victim]) return job.Train(worker, engine, SimulatedJob::kUnlimitedSteps);
      Config config = job.config();
      config.group.global_ranks = survivors;
      const Result<Engine::Owner> group = engine.Derive(/*key=*/1, survivors, config);
      if (!group) return group.error();
      scheduler.Trace(job.Train(worker, engine, SimulatedJob::kUnlimitedSteps).ToString());
      Status status = job.Train(worker, **group, 2);
      // Only the transfers of a torch.distributed group outlive its failure.
      if (!status.ok() || survivors.size() == 1 || !config.group.is_torch_group) return status;
      return PassAroundRing(scheduler, engine.global(), survivors);
    };
    job.StartGeneration(all, body, /*is_last=*/true);
    for (const Worker* const worker : all) job.AwaitSteps(*worker, 1);
    job.Kill(all[victim]->process);
    const Workers others = job.Select([&](const Worker& each) { return &each != all[victim]; });
    job.ExpectSuccess(others, /*generation=*/0, seconds(5));
  });
}

// The rank that detects the failure shuts down while its transport's thread may still be sending.
TEST(ClusterSimulationExtended, AbortOutlivesTheRankThatSendsIt) {
  RunSeeds(200, [](Scheduler& scheduler) {
    SimulatedJob job(scheduler, {{"HORA_HEARTBEAT_SECONDS", "0.4"}}, /*min_hosts=*/3);
    StartEndlessTraining(scheduler, job);
    const int host = job.hosts() - 1;
    for (Worker* const worker : job.Select()) {
      if (worker->process.host == host) job.Pause(worker->process, kForever);
    }
    job.AwaitOutcomes(job.Select([&](const Worker& each) { return each.process.host != host; }),
                      /*generation=*/0, scheduler.now() + 2 * kSpreadTime);
  });
}

// The host loses power, loses its network or is stopped. In the last two cases it returns while
// the next generation forms or runs.
TEST(ClusterSimulation, SilentHostFailsAtTheHeartbeatTimeoutAndTheOthersRecover) {
  RunSeeds(60, [](Scheduler& scheduler) {
    constexpr Duration kTimeout = seconds(4);
    SimulatedJob job(scheduler, {{"HORA_HEARTBEAT_SECONDS", "4"}}, /*min_hosts=*/2);
    StartEndlessTraining(scheduler, job);
    const int host = scheduler.random().Below(job.hosts());
    const Workers lost = job.Select([&](const Worker& each) { return each.process.host == host; });
    const Workers others =
        job.Select([&](const Worker& each) { return each.process.host != host; });
    const Duration detection = kTimeout * 3 / 2 + kSpreadTime;
    const Duration absence = detection + scheduler.RandomDuration({}, seconds(1));
    const int fault = scheduler.random().Below(3);
    const bool loses_power = fault == 0, is_stopped = fault == 1;
    if (!is_stopped) job.Isolate(host, loses_power ? kForever : absence);
    for (Worker* const worker : lost) {
      if (loses_power) job.Kill(worker->process);
      if (is_stopped) job.Pause(worker->process, absence);
    }
    const TimePoint now = scheduler.now();
    ExpectFailure(scheduler, job, others, now + kTimeout / 2, now + detection, lost);
    scheduler.Sleep(now + detection - scheduler.now());
    ExpectRecovery(job, others);
    if (!loses_power) job.AwaitOutcomes(lost, /*generation=*/0, now + absence + detection);
  });
}

}  // namespace
}  // namespace hora::sim
