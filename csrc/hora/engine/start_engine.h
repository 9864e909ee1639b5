// Starts a rank's engine from the endpoint of its rendezvous, for Python and for the C++ API.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/engine/engine.h"
#include "hora/engine/topology.h"
#include "hora/membership/bootstrap/bootstrap.h"
#include "hora/shm/segment.h"

namespace hora {

struct StartOptions {
  Topology topology;
  bootstrap::Endpoint endpoint;
  int listen_fd = -1;  // rank 0's socket for endpoint.rendezvous
  std::vector<std::string> interfaces;
  Commit commit = Commit::kUpFront;
  bool is_recovery = false;            // see JobGroup
  std::function<std::string()> stack;  // see ReportSource
};

// Forms the group, and starts the engine and its report service. Blocks until all ranks have
// joined, for at most config.start_timeout; a CancellationScope ends the wait. Thread-safe.
Result<Engine::Owner> StartEngine(const StartOptions& options, Config config);

// The job that hora.init() has joined. A process can join its launcher's job only once, so the C++
// API derives its groups from this engine.
struct PythonJob {
  std::weak_ptr<Engine> engine;
  std::vector<int> hosts;  // see Bootstrap
};

// Thread-safe.
void SetPythonJob(PythonJob job);
PythonJob GetPythonJob();

}  // namespace hora
