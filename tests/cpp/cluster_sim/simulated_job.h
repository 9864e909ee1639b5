// A job whose ranks run the real store, rendezvous, transport and engine as simulated processes.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "cluster_sim/descriptor_table.h"
#include "hora/engine/engine.h"
#include "scheduler/scheduler.h"

namespace hora::sim {

// Owns the processes and the network. The seed selects the hosts, the tree and the
// workload. The store runs in the launcher, on a host of its own. The test takes the launcher's
// decisions, and calls all methods except Train on its own thread.
class SimulatedJob {
 public:
  static constexpr int kUnlimitedSteps = 1 << 30;
  static constexpr Duration kMaxComputeTime = std::chrono::milliseconds(200);  // of one step

  // The result of one rank in one generation.
  struct Outcome {
    Status status;
    TimePoint time;
  };
  struct Worker {
    Process& process;
    int steps = -1;                   // completed in the current generation; -1 during startup
    std::map<int, Outcome> outcomes;  // by generation
  };
  using Workers = std::vector<Worker*>;
  // The work of a rank between the start and the shutdown of its engine.
  using Body = std::function<Status(Worker& worker, Engine& engine)>;

  // `environment` has the HORA_* variables of all ranks.
  SimulatedJob(Scheduler& scheduler, std::map<std::string, std::string> environment, int min_hosts);

  int hosts() const { return hosts_; }  // also the index of the launcher's host
  Process& launcher() { return *launcher_; }
  // Returns the workers that `selects` accepts. The index among all workers is the first rank.
  Workers Select(const std::function<bool(const Worker&)>& selects = {});
  Config config() const;
  const std::string& log() { return descriptors_.log(); }

  // Lets `members` form the next generation, as soon as each has left the previous one. Returns
  // the number of the generation. If `is_last`, the members exit afterwards.
  int StartGeneration(const Workers& members, Body body, bool is_last);
  // Runs `steps` collectives, and checks their results.
  Status Train(Worker& worker, Engine& engine, int steps);
  Body Training(int steps);

  // Waits until `worker` has completed `steps` steps, and then for a short random time.
  void AwaitSteps(const Worker& worker, int steps);
  // Waits for an outcome of each worker, and fails the simulation at the deadline.
  void AwaitOutcomes(const Workers& workers, int generation, TimePoint deadline);
  void ExpectSuccess(const Workers& workers, int generation, Duration timeout);

  // The faults begin at once, and end after `duration`.
  void Pause(Process& process, Duration duration);
  void Cut(int from, int to, Duration duration);  // drops the packets in one direction
  void Isolate(int host, Duration duration);
  void Kill(Process& process);
  void Refuse(int host, Duration duration);  // rejects new connections
  // Resets one or both ends of a random connection between ranks, or drops all its later packets.
  void BreakConnection();

 private:
  struct Generation {
    Workers members;
    Body body;
    bool is_last = false;
  };

  void StartStore();
  void RunWorker(Worker& worker);
  Result<Engine::Owner> StartEngine(const Worker& worker, int generation);
  Status RunStep(ProcessSet& set, int step);
  void DropPackets(int from, int to, Duration duration);
  void Notify() { scheduler_.Wake(KeyOf(this)); }

  Scheduler& scheduler_;
  DescriptorTable descriptors_;
  std::map<std::string, std::string> environment_;
  const int hosts_;
  const std::uint64_t workload_seed_;
  const bool numbers_calls_;  // the collectives are those of a torch.distributed group
  Process* launcher_ = nullptr;
  std::deque<Worker> workers_;
  std::deque<Generation> generations_;
};

}  // namespace hora::sim
