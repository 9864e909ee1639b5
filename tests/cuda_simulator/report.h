// The files through which a simulated process reports to the runner (__main__.py).
#pragma once

#include <sstream>
#include <string>

namespace cuda_simulator {

template <class... Parts>
std::string Concat(const Parts&... parts) {
  std::ostringstream text;
  (text << ... << parts);
  return text.str();
}

// Returns the path of a file in the directory that all processes of the simulation share.
std::string SharedPath(const std::string& name);

// Appends a line to a shared file, atomically.
void AppendLine(const std::string& name, const std::string& line);

// Returns "rank 1", or "process 123" outside a job.
std::string ProcessName();

// Records that the program has broken a rule. The program continues, and the runner fails.
void ReportViolation(const std::string& rule, const std::string& message);

}  // namespace cuda_simulator
