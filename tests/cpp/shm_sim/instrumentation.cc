// Passes memory accesses to the MemoryModel. The functions that the compiler calls under
// -fsanitize=thread are defined here, so the executable does not link ThreadSanitizer.
#include <algorithm>
#include <cstring>
#include <functional>

#include "hora/collectives/shm/nontemporal_copy.h"
#include "hora/kernels/reduce/reduce.h"
#include "scheduler/wrap.h"
#include "shm_sim/memory_model.h"

namespace hora::sim {
namespace {

void Record(const void* address, std::size_t bytes, bool is_write) {
  if (MemoryModel* const model = MemoryModel::For(address)) model->Access(address, bytes, is_write);
}

template <class T>
T AtomicLoad(const T* address, int order) {
  MemoryModel* const model = MemoryModel::For(address);
  return model == nullptr ? *address : static_cast<T>(model->Load(address, sizeof(T), order));
}

template <class T>
void AtomicStore(T* address, T value, int order) {
  if (MemoryModel* const model = MemoryModel::For(address)) {
    model->Store(address, sizeof(T), value, order);
  } else {
    *address = value;
  }
}

template <class T, class Combine>
T AtomicUpdate(T* address, T operand, int order, Combine combine) {
  MemoryModel* const model = MemoryModel::For(address);
  if (model != nullptr) model->BeginUpdate();
  const T before = *address;
  *address = static_cast<T>(combine(before, operand));
  if (model != nullptr) model->EndUpdate(address, order, true);
  return before;
}

template <class T>
bool CompareExchange(T* address, T* expected, T value, int order, int failure_order) {
  MemoryModel* const model = MemoryModel::For(address);
  if (model != nullptr) model->BeginUpdate();
  const bool is_equal = *address == *expected;
  if (is_equal) *address = value;
  if (!is_equal) *expected = *address;
  if (model != nullptr) model->EndUpdate(address, is_equal ? order : failure_order, is_equal);
  return is_equal;
}

}  // namespace

HORA_WRAP(memcpy, void*, void* to, const void* from, std::size_t bytes) {
  Record(from, bytes, false);
  Record(to, bytes, true);
  return __real_memcpy(to, from, bytes);
}

HORA_WRAP(memmove, void*, void* to, const void* from, std::size_t bytes) {
  Record(from, bytes, false);
  Record(to, bytes, true);
  return __real_memmove(to, from, bytes);
}

HORA_WRAP(memset, void*, void* to, int value, std::size_t bytes) {
  Record(to, bytes, true);
  return __real_memset(to, value, bytes);
}

HORA_WRAP(memcmp, int, const void* a, const void* b, std::size_t bytes) {
  Record(a, bytes, false);
  Record(b, bytes, false);
  return __real_memcmp(a, b, bytes);
}

extern "C" {

void __tsan_init() {}
void __tsan_func_entry(void*) {}
void __tsan_func_exit() {}
void __tsan_vptr_read(void*) {}
void __tsan_vptr_update(void*, void*) {}
void __tsan_read_range(void* address, std::size_t bytes) { Record(address, bytes, false); }
void __tsan_write_range(void* address, std::size_t bytes) { Record(address, bytes, true); }
void* __tsan_memcpy(void* to, const void* from, std::size_t n) {
  return __wrap_memcpy(to, from, n);
}
void* __tsan_memmove(void* to, const void* from, std::size_t n) {
  return __wrap_memmove(to, from, n);
}
void* __tsan_memset(void* to, int value, std::size_t n) { return __wrap_memset(to, value, n); }

void __tsan_atomic_signal_fence(int) {}
void __tsan_atomic_thread_fence(int order) {
  MemoryModel* const model = MemoryModel::Current();
  if (model != nullptr && order == __ATOMIC_SEQ_CST) model->DrainStores();
}

#define HORA_PLAIN_ACCESSES(bytes)                                                    \
  void __tsan_read##bytes(void* address) { Record(address, bytes, false); }           \
  void __tsan_write##bytes(void* address) { Record(address, bytes, true); }           \
  void __tsan_unaligned_read##bytes(void* address) { Record(address, bytes, false); } \
  void __tsan_unaligned_write##bytes(void* address) { Record(address, bytes, true); }

HORA_PLAIN_ACCESSES(1)
HORA_PLAIN_ACCESSES(2)
HORA_PLAIN_ACCESSES(4)
HORA_PLAIN_ACCESSES(8)
HORA_PLAIN_ACCESSES(16)

#define HORA_ATOMIC_UPDATE(prefix, T, name, combine)       \
  T prefix##name(T* address, T operand, int order) {       \
    return AtomicUpdate(address, operand, order, combine); \
  }

#define HORA_ATOMIC_ACCESSES(prefix, T)                                                           \
  T prefix##load(const T* address, int order) { return AtomicLoad(address, order); }              \
  void prefix##store(T* address, T value, int order) { AtomicStore(address, value, order); }      \
  HORA_ATOMIC_UPDATE(prefix, T, exchange, [](T, T value) { return value; })                       \
  HORA_ATOMIC_UPDATE(prefix, T, fetch_add, std::plus())                                           \
  HORA_ATOMIC_UPDATE(prefix, T, fetch_sub, std::minus())                                          \
  HORA_ATOMIC_UPDATE(prefix, T, fetch_and, std::bit_and())                                        \
  HORA_ATOMIC_UPDATE(prefix, T, fetch_or, std::bit_or())                                          \
  int prefix##compare_exchange_strong(T* address, T* expected, T value, int order, int failure) { \
    return CompareExchange(address, expected, value, order, failure);                             \
  }                                                                                               \
  int prefix##compare_exchange_weak(T* address, T* expected, T value, int order, int failure) {   \
    return CompareExchange(address, expected, value, order, failure);                             \
  }                                                                                               \
  T prefix##compare_exchange_val(T* address, T expected, T value, int order, int failure) {       \
    CompareExchange(address, &expected, value, order, failure);                                   \
    return expected;                                                                              \
  }

HORA_ATOMIC_ACCESSES(__tsan_atomic8_, std::uint8_t)
HORA_ATOMIC_ACCESSES(__tsan_atomic16_, std::uint16_t)
HORA_ATOMIC_ACCESSES(__tsan_atomic32_, std::uint32_t)
HORA_ATOMIC_ACCESSES(__tsan_atomic64_, std::uint64_t)

}  // extern "C"
}  // namespace hora::sim

// These definitions replace SIMD code, whose accesses the compiler does not report.
namespace hora {

void Reduce(const ReduceSpec& spec, std::span<const std::byte* const> sources,
            std::span<std::byte* const> destinations, std::size_t count) {
  sim::Scheduler::Current()->Expect(spec.dtype == DType::kFloat32 && spec.op == ReduceOp::kSum,
                                    "only sums of float32 are simulated");
  std::vector<float> sums(count);
  for (const std::byte* const source : sources) {
    sim::Record(source, count * sizeof(float), false);
    for (std::size_t i = 0; i < count; ++i) sums[i] += reinterpret_cast<const float*>(source)[i];
  }
  for (std::byte* const to : destinations)
    sim::__wrap_memcpy(to, sums.data(), count * sizeof(float));
}

void CopyNonTemporal(std::byte* to, const std::byte* from, std::size_t count) {
  sim::__wrap_memcpy(to, from, count);
}

}  // namespace hora
