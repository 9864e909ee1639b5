#include "scheduler/seeds.h"

#include <gtest/gtest.h>
#include <pthread.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "hora/base/check.h"

namespace hora::sim {
namespace {

constexpr rlim_t kMaxCpuSeconds = 30;  // of one seed

// libstdc++ omits some wakeups until the process has started a real thread.
bool LeaveSingleThreadedMode() {
  pthread_t thread;
  const auto body = [](void*) -> void* { return nullptr; };
  return pthread_create(&thread, nullptr, body, nullptr) == 0 && pthread_join(thread, nullptr) == 0;
}

std::uint64_t NumberFromEnvironment(const char* name, std::uint64_t fallback) {
  const char* const text = std::getenv(name);
  return text == nullptr ? fallback : std::strtoull(text, nullptr, 10);
}

}  // namespace

SeedResult RunSeed(std::uint64_t seed, const Scenario& scenario) {
  static const bool has_started_thread = LeaveSingleThreadedMode();
  Check(has_started_thread, "pthread_create must succeed");
  int ends[2];
  Check(pipe(ends) == 0, "pipe must succeed");
  const pid_t child = fork();
  Check(child >= 0, "fork must succeed");
  if (child == 0) {
    dup2(ends[1], STDERR_FILENO);
    const rlimit limit{kMaxCpuSeconds, kMaxCpuSeconds + 1};
    setrlimit(RLIMIT_CPU, &limit);
    Scheduler scheduler(seed);
    scheduler.Run([&] { scenario(scheduler); });
    _exit(0);
  }
  close(ends[1]);
  SeedResult result;
  std::array<char, 4096> buffer;
  for (ssize_t got = 0; (got = read(ends[0], buffer.data(), buffer.size())) > 0;) {
    result.transcript.append(buffer.data(), static_cast<std::size_t>(got));
  }
  close(ends[0]);
  int status = 0;
  result.has_passed = waitpid(child, &status, 0) == child && status == 0;
  if (WIFSIGNALED(status)) {
    result.transcript += fmt::format("FAILURE: {}\n", strsignal(WTERMSIG(status)));
  }
  return result;
}

void RunSeeds(int count, const Scenario& scenario) {
  const std::uint64_t chosen = NumberFromEnvironment("HORA_SIM_SEED", 0);
  const std::uint64_t last =
      chosen != 0 ? chosen
                  : NumberFromEnvironment("HORA_SIM_SEEDS", static_cast<std::uint64_t>(count));
  for (std::uint64_t seed = chosen != 0 ? chosen : 1; seed <= last; ++seed) {
    const SeedResult result = RunSeed(seed, scenario);
    if (!result.has_passed) FAIL() << result.transcript << "HORA_SIM_SEED=" << seed;
    if (chosen != 0) std::fputs(result.transcript.c_str(), stdout);
  }
}

}  // namespace hora::sim
