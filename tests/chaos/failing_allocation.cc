// LD_PRELOAD library that makes the n-th allocation of hora's core fail.
// The variable FAILING_ALLOCATION gives n.
#include <dlfcn.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <new>

namespace {

bool ShouldFail(void* caller) {
  static std::atomic<long> remaining = std::atol(std::getenv("FAILING_ALLOCATION"));
  Dl_info from{};
  if (remaining <= 0 || dladdr(caller, &from) == 0) return false;
  return std::strstr(from.dli_fname, "/hora/_core") != nullptr && --remaining == 0;
}

}  // namespace

void* operator new(std::size_t bytes) {
  if (ShouldFail(__builtin_return_address(0))) {
    std::fputs("injected allocation failure\n", stderr);
  } else if (void* const memory = std::malloc(bytes)) {
    return memory;
  }
  throw std::bad_alloc();
}
