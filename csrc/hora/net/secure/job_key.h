// The credentials that identify a process as a member of a job.
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <span>
#include <string>

namespace hora {

using KeyBytes = std::array<std::byte, 32>;

// The job's secret. Copies share one page, which is excluded from core dumps and zeroed when the
// last copy is destroyed. Thread-safe. Code that copies the bytes out must zero its copy.
class JobKey {
 public:
  JobKey() = default;  // all zeros
  // Copies `secret`, which the caller should then zero. Throws std::bad_alloc if out of memory.
  explicit JobKey(std::span<const std::byte, 32> secret);

  std::span<const std::byte, 32> bytes() const;

 private:
  std::shared_ptr<const KeyBytes> page_;
};

// The job id is public and distinguishes jobs. The key is secret and proves membership; it must
// never appear in logs, command lines or the environment.
struct JobCredentials {
  std::string job_id;  // at most 64 bytes
  JobKey key;
};

}  // namespace hora
