// RAII guard for the default floating-point environment.
#pragma once

#include <cstdint>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace hora {

// Makes this thread round to nearest and preserve subnormals. Otherwise, calling
// torch.set_flush_denormal(True) on one rank would make its results differ from the others'.
class FpEnvGuard {
 public:
  FpEnvGuard() noexcept : previous_(Read()) {
    if ((previous_ & kNonDefaultBits) != 0) Write(previous_ & ~kNonDefaultBits);
  }
  ~FpEnvGuard() {
    if ((previous_ & kNonDefaultBits) != 0) Write(previous_);
  }
  FpEnvGuard(const FpEnvGuard&) = delete;
  FpEnvGuard& operator=(const FpEnvGuard&) = delete;

 private:
#if defined(__x86_64__)
  using Control = std::uint32_t;
  // The MXCSR bits for denormals-are-zero, flush-to-zero and the rounding mode.
  static constexpr Control kNonDefaultBits = 1u << 6 | 1u << 15 | 3u << 13;
  static Control Read() noexcept { return _mm_getcsr(); }
  static void Write(Control control) noexcept { _mm_setcsr(control); }
#elif defined(__aarch64__)
  using Control = std::uint64_t;
  static constexpr Control kNonDefaultBits = 1u << 24 | 1u << 19 | 3u << 22;
  static Control Read() noexcept {
    Control control = 0;
    asm volatile("mrs %0, fpcr" : "=r"(control));
    return control;
  }
  static void Write(Control control) noexcept { asm volatile("msr fpcr, %0" : : "r"(control)); }
#else
  using Control = int;
  static constexpr Control kNonDefaultBits = 0;
  static Control Read() noexcept { return 0; }
  static void Write(Control) noexcept {}
#endif

  const Control previous_;
};

}  // namespace hora
