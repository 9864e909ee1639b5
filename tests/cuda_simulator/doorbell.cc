#include "cuda_simulator/doorbell.h"

#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <climits>
#include <cstdio>
#include <cstdlib>
#include <ctime>

#include "cuda_simulator/report.h"

namespace cuda_simulator {
namespace {

std::atomic<std::uint32_t>& Counter() {
  static void* const mapped = [] {
    const int file = open(SharedPath("doorbell").c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0 || ftruncate(file, sizeof(std::uint32_t)) != 0) {
      std::perror("CUDA simulator: doorbell");
      std::abort();
    }
    void* const memory =
        mmap(nullptr, sizeof(std::uint32_t), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    return memory;
  }();
  return *static_cast<std::atomic<std::uint32_t>*>(mapped);
}

}  // namespace

std::uint32_t DoorbellCount() { return Counter().load(); }

void RingDoorbell() {
  ++Counter();
  syscall(SYS_futex, &Counter(), FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
}

void AwaitDoorbell(std::uint32_t count) {
  const timespec timeout{.tv_sec = 1, .tv_nsec = 0};
  syscall(SYS_futex, &Counter(), FUTEX_WAIT, count, &timeout, nullptr, 0);
}

}  // namespace cuda_simulator
