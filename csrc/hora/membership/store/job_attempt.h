// Identifies the restart of a job that a process belongs to.
#pragma once

#include <cstdint>
#include <string>

namespace hora {

// A launcher may restart the ranks of a job, possibly with another size, while the store keeps
// running. The job id names the attempt: "a1b2#3" is attempt 3 of job "a1b2", and "a1b2" is attempt
// 0. The store belongs to the job; everything else belongs to one attempt.
struct JobAttempt {
  std::string job;
  std::uint64_t number = 0;

  static JobAttempt Of(const std::string& job_id);
};

}  // namespace hora
