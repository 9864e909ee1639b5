#include "cluster_sim/simulated_job.h"

#include <algorithm>
#include <array>
#include <span>
#include <utility>

#include "hora/engine/job_config.h"
#include "hora/membership/store/server.h"

namespace hora::sim {
namespace {

constexpr Duration kLongerThanAnyTest = std::chrono::hours(1);
constexpr Duration kHangTime = std::chrono::minutes(1);  // a shorter delay is reported as such

std::string StoreAddress(int host) { return fmt::format("10.0.0.{}:29500", host + 1); }

Topology TopologyOf(const SimulatedJob::Worker& worker, const SimulatedJob::Workers& members) {
  Topology topology{.size = static_cast<int>(members.size()), .local_size = 0, .cross_size = 0};
  std::map<int, int> ranks_by_host;
  for (int rank = 0; rank < topology.size; ++rank) {
    const int local_rank = ranks_by_host[members[rank]->process.host]++;
    if (members[rank] != &worker) continue;
    topology.rank = rank;
    topology.local_rank = local_rank;
  }
  topology.local_size = ranks_by_host[worker.process.host];
  for (const auto& [host, ranks] : ranks_by_host) {
    if (host == worker.process.host) topology.cross_rank = topology.cross_size;
    if (ranks > topology.local_rank) ++topology.cross_size;
  }
  return topology;
}

Status RunBlocking(ProcessSet& set, TensorEntry entry) {
  const auto handle = entry.handle = std::make_shared<Handle>(entry.request.name);
  if (Status status = set.Submit(std::move(entry), /*will_wait=*/true); !status.ok()) return status;
  while (!handle->done()) set.Wait(*handle, Now() + kLongerThanAnyTest);
  return handle->status();
}

}  // namespace

SimulatedJob::SimulatedJob(Scheduler& scheduler, std::map<std::string, std::string> environment,
                           int min_hosts)
    : scheduler_(scheduler),
      descriptors_(scheduler),
      environment_(std::move(environment)),
      hosts_(scheduler.random().Between(min_hosts, 5)),
      workload_seed_(scheduler.random().Next()),
      numbers_calls_(scheduler.random().OneIn(2)) {
  Random& random = scheduler.random();
  environment_.insert({{"HORA_THREADS", "1"}, {"HORA_TREE_FAN_OUT", random.OneIn(2) ? "2" : "8"}});
  std::vector<int> sizes;
  for (int host = 0; host < hosts_; ++host) {
    sizes.push_back(hosts_ == 1 ? random.Between(2, 4) : random.Pick(std::array{1, 1, 2, 3}));
    for (int i = 0; i < sizes.back(); ++i) {
      const std::string name = fmt::format("worker {} on host{}", workers_.size(), host);
      Worker& worker = workers_.emplace_back(Worker{scheduler.AddProcess(name, host)});
      scheduler.Spawn(worker.process, [this, &worker] { RunWorker(worker); });
    }
  }
  scheduler.Trace(fmt::format("ranks per host: {}; {} calls", StrJoin(sizes),
                              numbers_calls_ ? "numbered" : "named"));
  StartStore();
}

Config SimulatedJob::config() const {
  const auto lookup = [this](const char* name) -> std::optional<std::string> {
    const auto found = environment_.find(name);
    return found == environment_.end() ? std::nullopt : std::optional(found->second);
  };
  Config config = Config::From(lookup).value();
  // TLS is left out: the sizes of its messages depend on random numbers of OpenSSL.
  config.network.control_plane = config.network.data_plane = "auth";
  config.group.is_torch_group = numbers_calls_;
  return config;
}

void SimulatedJob::StartStore() {
  launcher_ = &scheduler_.AddProcess("launcher", hosts_);
  scheduler_.Spawn(*launcher_, [this] {
    const auto store = StoreServer::Start(SocketAddress::Parse(StoreAddress(hosts_)).value(),
                                          {.job_id = "job"}, SecurityMode::kChecksum);
    scheduler_.Expect(store.has_value(), "the store does not start");
    scheduler_.Sleep(kLongerThanAnyTest);
  });
}

SimulatedJob::Workers SimulatedJob::Select(const std::function<bool(const Worker&)>& selects) {
  Workers selected;
  for (Worker& worker : workers_) {
    if (!selects || selects(worker)) selected.push_back(&worker);
  }
  return selected;
}

int SimulatedJob::StartGeneration(const Workers& members, Body body, bool is_last) {
  scheduler_.Trace(fmt::format("generation {} has {} ranks", generations_.size(), members.size()));
  generations_.push_back({members, std::move(body), is_last});
  Notify();
  return static_cast<int>(generations_.size()) - 1;
}

void SimulatedJob::RunWorker(Worker& worker) {
  for (int number = 0;; ++number) {
    while (std::ssize(generations_) <= number) scheduler_.Wait(KeyOf(this), TimePoint::max());
    const Generation& generation = generations_[number];
    if (std::ranges::count(generation.members, &worker) == 0) continue;
    worker.steps = -1;
    {
      const Result<Engine::Owner> engine = StartEngine(worker, number);
      if (engine) worker.steps = 0;
      Notify();
      const Status status = engine ? generation.body(worker, **engine) : engine.error();
      scheduler_.Trace(fmt::format("after {} steps: {}", worker.steps, status.ToString()));
      worker.outcomes[number] = {status, scheduler_.now()};
      Notify();
    }
    scheduler_.Trace("has shut down");
    if (generation.is_last) return descriptors_.Kill(worker.process);
  }
}

Result<Engine::Owner> SimulatedJob::StartEngine(const Worker& worker, int generation) {
  const Config config = this->config();
  const Topology topology = TopologyOf(worker, generations_[generation].members);
  JobGroupOptions options = JobGroupOptionsOf(topology, config, StoreAddress(hosts_));
  options.credentials = {.job_id = generation == 0 ? "job" : fmt::format("job#{}", generation)};
  Result<JobGroup> group = FormJobGroup(options, Commit::kOnAccess);
  if (!group) return Fail(std::move(group.error()));
  group->is_recovery = generation > 0;
  return Engine::Start(topology, config, std::move(*group));
}

SimulatedJob::Body SimulatedJob::Training(int steps) {
  return [this, steps](Worker& worker, Engine& engine) { return Train(worker, engine, steps); };
}

Status SimulatedJob::Train(Worker& worker, Engine& engine, int steps) {
  for (int step = 0; step < steps; ++step) {
    // Without computation, the ranks arrive almost together.
    const bool computes = Mix(workload_seed_, step, 1) % 2 == 0;
    if (computes) scheduler_.Sleep(scheduler_.RandomDuration({}, kMaxComputeTime));
    if (Status status = RunStep(engine.global(), step); !status.ok()) return status;
    ++worker.steps;
    Notify();
  }
  return Status::Ok();
}

Status SimulatedJob::RunStep(ProcessSet& set, int step) {
  Random shared(Mix(workload_seed_, step));
  const bool is_broadcast = shared.OneIn(4);
  const int root = shared.Below(set.size());
  const std::int64_t count = shared.OneIn(10) ? 40'000 : shared.Pick(std::array{1, 100, 3000});
  std::vector<float> values(count, static_cast<float>(step + set.rank()));
  TensorEntry entry;
  entry.request = {.name = fmt::format("{} of {}", is_broadcast ? root : -1, count),
                   .params = {.kind = is_broadcast ? OpKind::kBroadcast : OpKind::kAllreduce,
                              .dtype = DType::kFloat32,
                              .shape = Shape{count}}};
  if (is_broadcast) entry.request.params.root_rank = root;
  if (numbers_calls_) {
    entry.call.number = set.calls().Add(is_broadcast ? "broadcast" : "all_reduce");
    entry.request.name = CallSequence::NameOf(entry.call.number);
  }
  entry.input = entry.output = {reinterpret_cast<std::byte*>(values.data()), DType::kFloat32,
                                Device(), Shape{count}};
  if (Status status = RunBlocking(set, std::move(entry)); !status.ok()) return status;
  const int size = set.size();
  const int expected = is_broadcast ? step + root : size * step + size * (size - 1) / 2;
  scheduler_.Expect(std::ranges::count(values, static_cast<float>(expected)) == count,
                    "wrong result in step {}", step);
  return Status::Ok();
}

// The delay has a random order of magnitude, from microseconds to a step.
void SimulatedJob::AwaitSteps(const Worker& worker, int steps) {
  while (worker.steps < steps && worker.outcomes.empty()) {
    scheduler_.Wait(KeyOf(this), TimePoint::max());
  }
  scheduler_.Sleep(
      scheduler_.RandomDuration({}, kMaxComputeTime / (1 << scheduler_.random().Below(12))));
}

void SimulatedJob::AwaitOutcomes(const Workers& workers, int generation, TimePoint deadline) {
  for (const Worker* const worker : workers) {
    const std::string& name = worker->process.name;
    while (!worker->outcomes.contains(generation)) {
      scheduler_.Expect(scheduler_.Wait(KeyOf(this), deadline + kHangTime), "{} hangs", name);
    }
    const auto& [status, time] = worker->outcomes.at(generation);
    scheduler_.Expect(time <= deadline, "{} has ended {:.3f} s too late: {}", name,
                      Seconds(time - deadline), status.ToString());
  }
}

void SimulatedJob::ExpectSuccess(const Workers& workers, int generation, Duration timeout) {
  AwaitOutcomes(workers, generation, scheduler_.now() + timeout);
  for (const Worker* const worker : workers) {
    const Status& status = worker->outcomes.at(generation).status;
    scheduler_.Expect(status.ok(), "{} has failed: {}", worker->process.name, status.message());
  }
}

void SimulatedJob::Pause(Process& process, Duration duration) {
  scheduler_.Trace(fmt::format("pauses {} for {:.3f} s", process.name, Seconds(duration)));
  ++process.pauses;
  scheduler_.At(scheduler_.now() + duration, [&process] { --process.pauses; });
}

void SimulatedJob::Cut(int from, int to, Duration duration) {
  scheduler_.Trace(
      fmt::format("drops packets from host{} to host{} for {:.3f} s", from, to, Seconds(duration)));
  DropPackets(from, to, duration);
}

void SimulatedJob::DropPackets(int from, int to, Duration duration) {
  SocketNetwork& network = descriptors_.network();
  network.Cut(from, to);
  scheduler_.At(scheduler_.now() + duration, [&network, from, to] { network.Restore(from, to); });
}

void SimulatedJob::Isolate(int host, Duration duration) {
  scheduler_.Trace(fmt::format("isolates host{} for {:.3f} s", host, Seconds(duration)));
  for (int other = 0; other <= hosts_; ++other) {
    DropPackets(host, other, duration);
    DropPackets(other, host, duration);
  }
}

void SimulatedJob::Refuse(int host, Duration duration) {
  scheduler_.Trace(
      fmt::format("refuses connections to host{} for {:.3f} s", host, Seconds(duration)));
  SocketNetwork& network = descriptors_.network();
  network.Refuse(host);
  scheduler_.At(scheduler_.now() + duration, [&network, host] { network.Admit(host); });
}

void SimulatedJob::BreakConnection() {
  SocketNetwork& network = descriptors_.network();
  auto connections = network.Connections();
  std::erase_if(connections, [&](const auto& each) {
    return each->name.host == hosts_ || each->peer_name.host == hosts_;
  });
  if (connections.empty()) return;
  Socket& socket = *scheduler_.random().Pick(connections);
  const int fault = scheduler_.random().Below(3);
  scheduler_.Trace(fmt::format("{} the connection from host{}:{} to host{}:{}",
                               std::array{"forgets", "resets one end of", "resets"}[fault],
                               socket.name.host, socket.name.port, socket.peer_name.host,
                               socket.peer_name.port));
  if (fault == 0) socket.output.is_forgotten = socket.peer->output.is_forgotten = true;
  if (fault >= 1) network.ResetEnd(socket);
  if (fault == 2) network.ResetEnd(*socket.peer);
}

void SimulatedJob::Kill(Process& process) {
  scheduler_.Trace(fmt::format("kills {}", process.name));
  descriptors_.Kill(process);
}

}  // namespace hora::sim
