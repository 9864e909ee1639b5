#include "hora/membership/store/job_attempt.h"

#include "hora/base/parse_number.h"

namespace hora {

JobAttempt JobAttempt::Of(const std::string& job_id) {
  const std::size_t mark = job_id.rfind('#');
  if (mark == std::string::npos || mark == 0) return {.job = job_id};
  const auto number = ParseNumber<std::uint64_t>(std::string_view(job_id).substr(mark + 1));
  if (!number) return {.job = job_id};
  return {.job = job_id.substr(0, mark), .number = *number};
}

}  // namespace hora
