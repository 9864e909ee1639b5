#include "shm_sim/memory_model.h"

#include <algorithm>
#include <cstring>
#include <ranges>

namespace hora::sim {
namespace {

MemoryModel* instance = nullptr;

bool Contains(std::span<const std::byte> bytes, std::uintptr_t address) {
  return address - reinterpret_cast<std::uintptr_t>(bytes.data()) < bytes.size();
}

// Copies without memcpy, which would count as a plain access.
void CopyAtomic(volatile void* to, const volatile void* from, std::size_t bytes) {
  for (std::size_t i = 0; i < bytes; ++i) {
    static_cast<volatile char*>(to)[i] = static_cast<const volatile char*>(from)[i];
  }
}

template <class Clock>
void Merge(Clock& into, const Clock& other) {
  for (std::size_t i = 0; i < into.size(); ++i) into[i] = std::max(into[i], other[i]);
}

}  // namespace

MemoryModel::MemoryModel(Scheduler& scheduler)
    : scheduler_(scheduler), creator_(scheduler.thread()) {
  for (std::size_t i = 0; i < threads_.size(); ++i) threads_[i].clock[i] = 1;
  scheduler_.OnKernelEntry([] {
    if (MemoryModel* const model = Current()) model->DrainStores();
  });
  instance = this;
}

MemoryModel::~MemoryModel() { instance = nullptr; }

MemoryModel* MemoryModel::Current() {
  const Scheduler* const scheduler = Scheduler::Current();
  const bool is_observed = instance && scheduler && scheduler->thread() != instance->creator_;
  return is_observed ? instance : nullptr;
}

// The linker may select instrumented copies of inline functions, which call this method again.
MemoryModel* MemoryModel::For(const volatile void* address) {
  static bool is_searching = false;
  if (instance == nullptr || is_searching) return nullptr;
  is_searching = true;
  MemoryModel* found = nullptr;
  for (const std::span<const std::byte> region : instance->outer_regions_) {
    if (Contains(region, reinterpret_cast<std::uintptr_t>(address))) found = Current();
  }
  is_searching = false;
  return found;
}

void MemoryModel::Share(std::span<const std::byte> bytes, std::string name) {
  const auto first = reinterpret_cast<std::uintptr_t>(bytes.data());
  if (std::ranges::none_of(outer_regions_, [&](auto outer) { return Contains(outer, first); })) {
    outer_regions_.push_back(bytes);
  }
  regions_.push_back({bytes, std::move(name)});
}

std::size_t MemoryModel::self() const {
  const int index = scheduler_.thread() - creator_ - 1;
  scheduler_.Expect(index < kMaxThreads, "the memory model has at most {} threads", kMaxThreads);
  return static_cast<std::size_t>(index);
}

MemoryModel::ThreadState& MemoryModel::Own() {
  ThreadState& own = threads_[self()];
  if (own.name.empty()) own.name = scheduler_.process().name;
  return own;
}

void MemoryModel::Access(const void* address, std::size_t bytes, bool is_write) {
  if (bytes == 0) return;
  const std::size_t index = self();
  const VectorClock& clock = Own().clock;
  const auto begin = reinterpret_cast<std::uintptr_t>(address);
  std::array<Word, 16>* line = nullptr;
  for (std::uintptr_t at = begin / 4 * 4; at < begin + bytes; at += 4) {
    if (line == nullptr || at % 64 == 0) line = &lines_[at / 64];
    Word& word = (*line)[at % 64 / 4];
    if (word.written_at > clock[word.writer]) ReportRace(at, is_write, word.writer, true);
    if (!is_write) {
      word.read_at[index] = clock[index];
      continue;
    }
    for (std::size_t other = 0; other < clock.size(); ++other) {
      if (word.read_at[other] > clock[other]) ReportRace(at, is_write, other, false);
    }
    word.written_at = clock[index];
    word.writer = static_cast<std::uint32_t>(index);
  }
}

void MemoryModel::ReportRace(std::uintptr_t address, bool is_write, std::size_t other,
                             bool was_write) const {
  const Region& region = *std::find_if(regions_.rbegin(), regions_.rend(), [&](const Region& each) {
    return Contains(each.bytes, address);
  });
  scheduler_.Fail(fmt::format(
      "data race: the {} of byte {} of {} is not ordered after the {} by {}",
      is_write ? "write" : "read", address - reinterpret_cast<std::uintptr_t>(region.bytes.data()),
      region.name, was_write ? "write" : "read", threads_[other].name));
}

void MemoryModel::Step() {
  scheduler_.Preempt();
  if (!Own().stores.empty() && scheduler_.random().OneIn(16)) CommitOldestStore();
}

void MemoryModel::Acquire(const void* address, int order) {
  if (order == __ATOMIC_RELAXED || order == __ATOMIC_RELEASE) return;
  Merge(Own().clock, released_[address]);
}

MemoryModel::VectorClock MemoryModel::Release(int order) {
  if (order < __ATOMIC_RELEASE) return {};
  const VectorClock released = Own().clock;
  ++Own().clock[self()];
  return released;
}

std::uint64_t MemoryModel::Load(const void* address, std::size_t bytes, int order) {
  Step();
  for (const BufferedStore& store : std::views::reverse(Own().stores)) {
    if (store.address == address) return store.value;
  }
  Acquire(address, order);
  std::uint64_t value = 0;
  CopyAtomic(&value, address, bytes);
  return value;
}

void MemoryModel::Store(void* address, std::size_t bytes, std::uint64_t value, int order) {
  Step();
  Own().stores.push_back({address, bytes, value, Release(order)});
  if (order == __ATOMIC_SEQ_CST) DrainStores();
}

void MemoryModel::BeginUpdate() {
  Step();
  DrainStores();
}

// A read-modify-write continues the release sequence, whereas a store starts a new one.
void MemoryModel::EndUpdate(const void* address, int order, bool has_written) {
  Acquire(address, order);
  if (has_written) Merge(released_[address], Release(order));
}

void MemoryModel::DrainStores() {
  while (!Own().stores.empty()) CommitOldestStore();
}

void MemoryModel::CommitOldestStore() {
  std::deque<BufferedStore>& stores = Own().stores;
  CopyAtomic(stores.front().address, &stores.front().value, stores.front().bytes);
  released_[stores.front().address] = stores.front().released;
  stores.pop_front();
}

}  // namespace hora::sim
