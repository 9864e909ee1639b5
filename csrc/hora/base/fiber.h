// A stack on which a function can be suspended, and then continued by another thread.
#pragma once

#include <cstddef>
#include <memory>

namespace hora {

// Owns the stack. One thread at a time may use a fiber. Unlike swapcontext, a switch makes no
// system call, and leaves the signal mask and the floating-point environment with the thread.
class Fiber {
 public:
  using Function = void (*)(void* argument) noexcept;

  // Returns a fiber whose first Resume calls `function`, which must never return. Returns null if
  // there is no memory for the stack, or the processor cannot switch stacks in this way.
  static std::unique_ptr<Fiber> Create(Function function, void* argument);
  ~Fiber();  // frees the stack without unwinding it
  Fiber(const Fiber&) = delete;
  Fiber& operator=(const Fiber&) = delete;

  // Runs the fiber until it calls Suspend.
  void Resume();
  // Makes Resume return. Only code on this fiber may call it, and not while it handles an
  // exception. The call returns on the thread of the next Resume.
  void Suspend();

 private:
  // A stack that is not running.
  struct Context {
    void* stack_pointer = nullptr;
    // The sanitizers track each stack with these fields.
    const void* bottom = nullptr;
    std::size_t bytes = 0;
    void* fake_stack = nullptr;
    void* tsan_fiber = nullptr;
  };

  Fiber(std::byte* memory, Function function, void* argument);
  static void Enter(Fiber* fiber);
  static void Switch(Context& from, Context& to);

  std::byte* const memory_;
  const Function function_;
  void* const argument_;
  Context own_;
  Context caller_;  // of Resume
};

}  // namespace hora
