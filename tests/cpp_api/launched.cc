// The C++ program of test_launchers.py. The arguments name the variables to report.
#include <hora/communicator.h>

#include <cstdio>
#include <cstdlib>
#include <string>

int main(int argc, char** argv) {
  const hora::Result<hora::Communicator> world = hora::Communicator::Init();
  double sum = world.ok() ? world->rank() + 1 : 0;
  const hora::Status status = world.ok() ? world->Allreduce({&sum, 1}) : world.status();
  if (!status.ok()) {
    std::fprintf(stderr, "%s\n", status.message().c_str());
    return 1;
  }
  std::string variables;
  for (int index = 1; index < argc; ++index) {
    const char* const value = std::getenv(argv[index]);
    if (value != nullptr) variables += std::string(" ") + argv[index] + "=" + value;
  }
  std::printf("report rank=%d size=%d local=%d/%d mean=%g%s\n", world->rank(), world->size(),
              world->local_rank(), world->local_size(), sum / world->size(), variables.c_str());
  return 0;
}
