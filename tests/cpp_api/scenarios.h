// Checks and the main function of the programs that test_cpp_api.py runs on several ranks.
#pragma once

#include <hora/communicator.h>

#include <cstdio>
#include <cstdlib>
#include <map>
#include <source_location>
#include <string>
#include <string_view>

inline void Expect(bool condition, const std::string& what = "false",
                   std::source_location where = std::source_location::current()) {
  if (condition) return;
  std::fprintf(stderr, "%s:%u: %s\n", where.file_name(), where.line(), what.c_str());
  std::_Exit(70);
}

inline void ExpectOk(const hora::Status& status,
                     std::source_location where = std::source_location::current()) {
  Expect(status.ok(), status.message(), where);
}

inline void ExpectError(const hora::Status& status, hora::StatusCode code, std::string_view text,
                        std::source_location where = std::source_location::current()) {
  Expect(status.code() == code && status.message().find(text) != std::string::npos,
         "code " + std::to_string(static_cast<int>(status.code())) + ": " + status.message(),
         where);
}

inline void ExpectInvalid(const hora::Status& status, std::string_view text,
                          std::source_location where = std::source_location::current()) {
  ExpectError(status, hora::StatusCode::kInvalidArgument, text, where);
}

using Scenarios = std::map<std::string_view, void (*)(const hora::Communicator&)>;

// Runs the scenarios that the arguments name, and then prints the position of the rank.
inline int RunScenarios(const Scenarios& scenarios, int argc, char** argv) {
  const hora::Result<hora::Communicator> world = hora::Communicator::Init();
  if (!world.ok()) {
    std::printf("Init failed: %s\n", world.status().message().c_str());
    return 1;
  }
  for (int i = 1; i < argc; ++i) scenarios.at(argv[i])(*world);
  std::printf("passed: %d of %d, local %d of %d\n", world->rank(), world->size(),
              world->local_rank(), world->local_size());
  return 0;
}
