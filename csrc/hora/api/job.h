// The membership of a C++ program in a job.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "hora/api/public_headers.h"
#include "hora/base/result.h"
#include "hora/engine/engine.h"
#include "hora/membership/bootstrap/launchers/launcher.h"

namespace hora::api {

// The result of one rendezvous. The groups that this rank has not left own it together.
// Thread-safe.
class Job {
 public:
  // These functions block until all ranks have joined or the start timeout has passed. The first
  // detects the launcher, and a process has at most one such job.
  static Result<std::shared_ptr<Job>> Join();
  static Result<std::shared_ptr<Job>> Join(const v1::InitOptions& options);

  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  const std::shared_ptr<Engine>& engine() const { return engine_; }  // of all ranks
  std::uint64_t key() const { return key_; }                         // see Engine::Derive
  const std::vector<int>& hosts() const { return hosts_; }           // see Bootstrap

 private:
  Job() = default;
  Status Rendezvous(bootstrap::Launcher& launcher, std::optional<Duration> timeout);
  Status DeriveFrom(const Engine& python_engine);
  void Adopt(Engine::Owner engine, bool is_derived);

  std::unique_ptr<bootstrap::Launcher> own_launcher_;  // of InitOptions
  bool is_launcher_job_ = false;
  std::shared_ptr<Engine> engine_;
  std::uint64_t key_ = 0;
  std::vector<int> hosts_;
};

// Fails in a process that was forked after Job::Join. Such a process does not have the threads of
// the engines, so it must neither use nor destroy them.
Status CheckNotForked();

}  // namespace hora::api
