// A program for `hora status`: after some steps, rank 1 stops making calls.
#include <hora/communicator.h>
#include <unistd.h>

#include <cstdio>

int main() {
  const hora::Result<hora::Communicator> world = hora::Communicator::Init();
  if (!world.ok()) return 1;
  for (int step = 0;; ++step) {
    if (step == 10 && world->rank() == 1) {
      std::printf("query in 5 process %d\n", getpid());
      std::fflush(stdout);
      pause();
    }
    usleep(100'000);
    float loss = 1;
    if (!world->Allreduce({&loss, 1}, hora::ReduceOp::kSum, "loss").ok()) return 1;
  }
}
