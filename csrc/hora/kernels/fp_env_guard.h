// The same arithmetic on every rank, whatever a program has set for its threads.
#pragma once

#include <cstdint>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace hora {

// While it lives, this thread rounds to nearest and keeps the smallest numbers, which
// torch.set_flush_denormal(True) turns into zeros: on one rank alone that would change bits.
class FpEnvGuard {
 public:
  FpEnvGuard() noexcept : before_(Read()) {
    if ((before_ & kOdd) != 0) Write(before_ & ~kOdd);
  }
  ~FpEnvGuard() {
    if ((before_ & kOdd) != 0) Write(before_);
  }
  FpEnvGuard(const FpEnvGuard&) = delete;
  FpEnvGuard& operator=(const FpEnvGuard&) = delete;

 private:
#if defined(__x86_64__)
  using Control = std::uint32_t;
  // Denormal operands and results are zero; the direction of rounding.
  static constexpr Control kOdd = 1u << 6 | 1u << 15 | 3u << 13;
  static Control Read() noexcept { return _mm_getcsr(); }
  static void Write(Control control) noexcept { _mm_setcsr(control); }
#elif defined(__aarch64__)
  using Control = std::uint64_t;
  static constexpr Control kOdd = 1u << 24 | 1u << 19 | 3u << 22;
  static Control Read() noexcept {
    Control control = 0;
    asm volatile("mrs %0, fpcr" : "=r"(control));
    return control;
  }
  static void Write(Control control) noexcept { asm volatile("msr fpcr, %0" : : "r"(control)); }
#else
  using Control = int;
  static constexpr Control kOdd = 0;
  static Control Read() noexcept { return 0; }
  static void Write(Control) noexcept {}
#endif

  const Control before_;
};

}  // namespace hora
