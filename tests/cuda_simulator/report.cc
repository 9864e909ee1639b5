#include "cuda_simulator/report.h"

#include <fcntl.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>

namespace cuda_simulator {

std::string SharedPath(const std::string& name) {
  static const auto* const directory = [] {
    const char* const path = std::getenv("CUDA_SIMULATOR_DIRECTORY");
    if (path == nullptr) {
      std::fputs("CUDA simulator: start the program with tests/cuda_simulator/run\n", stderr);
      std::abort();
    }
    return new std::string(path);
  }();
  return Concat(*directory, "/", name);
}

void AppendLine(const std::string& name, const std::string& line) {
  const std::string path = SharedPath(name), text = line + "\n";
  const int file = open(path.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  if (file < 0 || write(file, text.data(), text.size()) != static_cast<ssize_t>(text.size())) {
    std::perror(path.c_str());
    std::abort();
  }
  close(file);
}

std::string ProcessName() {
  static const auto* const name = [] {
    const char* const rank = std::getenv("RANK");
    return new std::string(rank != nullptr ? Concat("rank ", rank) : Concat("process ", getpid()));
  }();
  return *name;
}

void ReportViolation(const std::string& rule, const std::string& message) {
  const std::string line = Concat(rule, ": ", ProcessName(), ": ", message);
  AppendLine(Concat("violations.", getpid()), line);
  if (std::getenv("CUDA_SIMULATOR_ABORT") == nullptr) return;
  std::fprintf(stderr, "CUDA simulator: %s\n", line.c_str());
  std::abort();
}

}  // namespace cuda_simulator

// Called by the stubs that stubs.sh generates.
extern "C" void simulator_report_unimplemented(const char* function) {
  cuda_simulator::ReportViolation("unimplemented", function);
}
