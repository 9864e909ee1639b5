// Preloaded, it lets the n-th allocation of hora's core fail, where n is $NO_MEMORY_AT.
#include <dlfcn.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <new>

namespace {

bool IsToFail(void* caller) {
  static std::atomic<long> left = std::atol(std::getenv("NO_MEMORY_AT"));
  Dl_info from{};
  if (left <= 0 || dladdr(caller, &from) == 0) return false;
  return std::strstr(from.dli_fname, "/hora/_core") != nullptr && --left == 0;
}

}  // namespace

void* operator new(std::size_t bytes) {
  if (IsToFail(__builtin_return_address(0))) {
    std::fputs("an allocation fails\n", stderr);
  } else if (void* const memory = std::malloc(bytes)) {
    return memory;
  }
  throw std::bad_alloc();
}
