// Which start of a job a process belongs to.
#pragma once

#include <cstdint>
#include <string>

namespace hora {

// A launcher may start the ranks of a job again, in another number, while its store goes on. Each
// start is a round, and the job id names it: "a1b2#3" is round 3 of the job "a1b2", and "a1b2" is
// its round 0. The store belongs to the job, everything else to one round.
struct JobAttempt {
  std::string job;
  std::uint64_t number = 0;

  static JobAttempt Of(const std::string& job_id);
};

}  // namespace hora
