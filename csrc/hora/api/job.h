// The membership of a C++ program in the job of its launcher.
#pragma once

#include <memory>
#include <utility>

#include "hora/base/result.h"
#include "hora/engine/engine.h"

namespace hora::api {

// The result of one rendezvous. The groups that this rank has not left own it together, and a
// process has at most one. Thread-safe.
class Job {
 public:
  // Detects the launcher, and blocks until all ranks have joined or the start timeout has passed.
  static Result<std::shared_ptr<Job>> Join();

  explicit Job(std::shared_ptr<Engine> engine) : engine_(std::move(engine)) {}
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  const std::shared_ptr<Engine>& engine() const { return engine_; }  // of all ranks

 private:
  const std::shared_ptr<Engine> engine_;
};

// Fails in a process that was forked after Job::Join. Such a process does not have the threads of
// the engines, so it must neither use nor destroy them.
Status CheckNotForked();

}  // namespace hora::api
