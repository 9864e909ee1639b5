#include "hora/base/fiber.h"

#include <sys/mman.h>

#include <cstdint>
#include <new>

#if defined(__has_feature)
#define HORA_HAS_FEATURE(feature) __has_feature(feature)
#else
#define HORA_HAS_FEATURE(feature) 0
#endif
#if defined(__SANITIZE_ADDRESS__) || HORA_HAS_FEATURE(address_sanitizer)
#define HORA_ADDRESS_SANITIZER
#include <sanitizer/asan_interface.h>
#endif
#if defined(__SANITIZE_THREAD__) || HORA_HAS_FEATURE(thread_sanitizer)
#define HORA_THREAD_SANITIZER
#include <sanitizer/tsan_interface.h>
#endif

extern "C" {
// Pushes the callee-saved registers, stores the stack pointer in `*from`, and pops those of `to`.
[[gnu::visibility("hidden")]] void hora_switch_stack(void** from, void* to);
// The outermost frame of a fiber. Calls the function in one of these registers with another one.
//
// Its unwind information points at the registers that Resume has pushed, so a backtrace continues
// on the thread's stack. It is marked as a signal frame, because gdb otherwise stops if the
// thread's stack has a lower address than the fiber's.
[[gnu::visibility("hidden")]] void hora_enter_stack();
}

namespace hora {
namespace {

// As large as a thread's stack, because the code calls other libraries. Unused pages cost nothing.
constexpr std::size_t kFiberStackBytes = 8u << 20;
constexpr std::size_t kFiberGuardBytes = 64u << 10;

#if defined(__x86_64__)

// What hora_switch_stack pops.
struct SavedRegisters {
  void* r15_and_r14[2];
  void** caller_stack;       // r13
  Fiber* argument;           // r12
  void (*function)(Fiber*);  // rbx
  void* frame_pointer;
  void (*return_address)();
};

asm(R"(
  .pushsection .text
  .p2align 4
  .globl hora_switch_stack
  .hidden hora_switch_stack
  .type hora_switch_stack, @function
hora_switch_stack:
  pushq %rbp
  pushq %rbx
  pushq %r12
  pushq %r13
  pushq %r14
  pushq %r15
  movq %rsp, (%rdi)
  movq %rsi, %rsp
  popq %r15
  popq %r14
  popq %r13
  popq %r12
  popq %rbx
  popq %rbp
  ret
  .size hora_switch_stack, . - hora_switch_stack

  .globl hora_enter_stack
  .hidden hora_enter_stack
  .type hora_enter_stack, @function
hora_enter_stack:
  .cfi_startproc
  .cfi_signal_frame
  /* DW_CFA_def_cfa_expression: *r13 + 56, the end of the caller's SavedRegisters */
  .cfi_escape 0x0f, 5, 0x7d, 0, 0x06, 0x23, 56
  .cfi_offset rip, -8
  .cfi_offset rbp, -16
  .cfi_offset rbx, -24
  .cfi_offset r12, -32
  .cfi_offset r13, -40
  .cfi_offset r14, -48
  .cfi_offset r15, -56
  movq %r12, %rdi
  callq *%rbx
  ud2
  .cfi_endproc
  .size hora_enter_stack, . - hora_enter_stack
  .popsection
)");

// A shadow stack would reject the return address. Without one, the instruction does nothing.
bool CanSwitchStacks() {
  std::uint64_t shadow_stack = 0;
  asm volatile("rdsspq %0" : "+r"(shadow_stack));
  return shadow_stack == 0;
}

#elif defined(__aarch64__)

struct SavedRegisters {
  void (*function)(Fiber*);  // x19
  Fiber* argument;           // x20
  void** caller_stack;       // x21
  void* x22_to_x28[7];
  void* frame_pointer;
  void (*return_address)();
  double d8_to_d15[8];
};

asm(R"(
  .pushsection .text
  .p2align 4
  .globl hora_switch_stack
  .hidden hora_switch_stack
  .type hora_switch_stack, %function
hora_switch_stack:
  sub sp, sp, #160
  stp x19, x20, [sp, #0]
  stp x21, x22, [sp, #16]
  stp x23, x24, [sp, #32]
  stp x25, x26, [sp, #48]
  stp x27, x28, [sp, #64]
  stp x29, x30, [sp, #80]
  stp d8, d9, [sp, #96]
  stp d10, d11, [sp, #112]
  stp d12, d13, [sp, #128]
  stp d14, d15, [sp, #144]
  mov x2, sp
  str x2, [x0]
  mov sp, x1
  ldp x19, x20, [sp, #0]
  ldp x21, x22, [sp, #16]
  ldp x23, x24, [sp, #32]
  ldp x25, x26, [sp, #48]
  ldp x27, x28, [sp, #64]
  ldp x29, x30, [sp, #80]
  ldp d8, d9, [sp, #96]
  ldp d10, d11, [sp, #112]
  ldp d12, d13, [sp, #128]
  ldp d14, d15, [sp, #144]
  add sp, sp, #160
  ret
  .size hora_switch_stack, . - hora_switch_stack

  .globl hora_enter_stack
  .hidden hora_enter_stack
  .type hora_enter_stack, %function
hora_enter_stack:
  .cfi_startproc
  .cfi_signal_frame
  /* DW_CFA_def_cfa_expression: *x21 + 160, the end of the caller's SavedRegisters */
  .cfi_escape 0x0f, 6, 0x85, 0, 0x06, 0x23, 0xa0, 0x01
  .irp number, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30
  .cfi_offset x\number, 8 * (\number - 19) - 160
  .endr
  mov x0, x20
  blr x19
  brk #0
  .cfi_endproc
  .size hora_enter_stack, . - hora_enter_stack
  .popsection
)");

bool CanSwitchStacks() { return true; }

#else

struct SavedRegisters {
  void (*function)(Fiber*);
  Fiber* argument;
  void** caller_stack;
  void (*return_address)();
};

extern "C" void hora_switch_stack(void**, void*) {}
extern "C" void hora_enter_stack() {}

bool CanSwitchStacks() { return false; }

#endif

}  // namespace

std::unique_ptr<Fiber> Fiber::Create(Function function, void* argument) {
  if (!CanSwitchStacks()) return nullptr;
  constexpr std::size_t kBytes = kFiberGuardBytes + kFiberStackBytes;
  void* const memory = mmap(nullptr, kBytes, PROT_READ | PROT_WRITE,
                            MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_STACK, -1, 0);
  if (memory == MAP_FAILED) return nullptr;
  madvise(memory, kBytes, MADV_NOHUGEPAGE);
  std::unique_ptr<Fiber> fiber;
  if (mprotect(memory, kFiberGuardBytes, PROT_NONE) == 0) {
    fiber.reset(new (std::nothrow) Fiber(static_cast<std::byte*>(memory), function, argument));
  }
  if (fiber == nullptr) munmap(memory, kBytes);
  return fiber;
}

Fiber::Fiber(std::byte* memory, Function function, void* argument)
    : memory_(memory), function_(function), argument_(argument) {
  std::byte* const bottom = memory + kFiberGuardBytes;
  auto* const registers = new (bottom + kFiberStackBytes - sizeof(SavedRegisters)) SavedRegisters{};
  registers->function = &Enter;
  registers->argument = this;
  registers->caller_stack = &caller_.stack_pointer;
  registers->return_address = &hora_enter_stack;
  own_ = {.stack_pointer = registers, .bottom = bottom, .bytes = kFiberStackBytes};
#if defined(HORA_THREAD_SANITIZER)
  own_.tsan_fiber = __tsan_create_fiber(0);
#endif
}

Fiber::~Fiber() {
#if defined(HORA_THREAD_SANITIZER)
  __tsan_destroy_fiber(own_.tsan_fiber);
#endif
#if defined(HORA_ADDRESS_SANITIZER)
  // The frames that remain on the stack would poison the next mapping at this address.
  const auto* const top = static_cast<const std::byte*>(own_.bottom) + own_.bytes;
  const auto* const used = static_cast<const std::byte*>(own_.stack_pointer);
  __asan_unpoison_memory_region(used, static_cast<std::size_t>(top - used));
#endif
  munmap(memory_, kFiberGuardBytes + kFiberStackBytes);
}

void Fiber::Resume() {
#if defined(HORA_THREAD_SANITIZER)
  caller_.tsan_fiber = __tsan_get_current_fiber();
#endif
  Switch(caller_, own_);
}

void Fiber::Suspend() { Switch(own_, caller_); }

void Fiber::Enter(Fiber* fiber) {
#if defined(HORA_ADDRESS_SANITIZER)
  __sanitizer_finish_switch_fiber(nullptr, &fiber->caller_.bottom, &fiber->caller_.bytes);
#endif
  fiber->function_(fiber->argument_);
}

// Returns when `to` switches back.
void Fiber::Switch(Context& from, Context& to) {
  void* const stack_pointer = to.stack_pointer;
#if defined(HORA_ADDRESS_SANITIZER)
  __sanitizer_start_switch_fiber(&from.fake_stack, to.bottom, to.bytes);
#endif
#if defined(HORA_THREAD_SANITIZER)
  __tsan_switch_to_fiber(to.tsan_fiber, 0);
#endif
  hora_switch_stack(&from.stack_pointer, stack_pointer);
#if defined(HORA_ADDRESS_SANITIZER)
  __sanitizer_finish_switch_fiber(from.fake_stack, &to.bottom, &to.bytes);
#endif
}

}  // namespace hora
