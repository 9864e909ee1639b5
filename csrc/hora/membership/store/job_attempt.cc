#include "hora/membership/store/job_attempt.h"

#include <charconv>

namespace hora {

JobAttempt JobAttempt::Of(const std::string& job_id) {
  const std::size_t mark = job_id.rfind('#');
  if (mark == std::string::npos || mark == 0) return {.job = job_id};
  JobAttempt attempt{.job = job_id.substr(0, mark)};
  const char* const end = job_id.data() + job_id.size();
  const auto [read, failure] = std::from_chars(job_id.data() + mark + 1, end, attempt.number);
  if (failure != std::errc() || read != end) return {.job = job_id};
  return attempt;
}

}  // namespace hora
