#include "hora/bindings/ops/engine_registry.h"

#include <pthread.h>

#include <atomic>
#include <map>
#include <utility>

#include "hora/bindings/python/exceptions.h"
#include "hora/engine/rank_report.h"

namespace hora::bindings {
namespace {

// Never destroyed: in a forked child, the destructor would join threads that do not exist.
std::shared_ptr<Engine>& Slot() {
  static auto* slot = new std::shared_ptr<Engine>();
  return *slot;
}

std::map<int, std::shared_ptr<Engine>>& Groups() {
  static auto* groups = new std::map<int, std::shared_ptr<Engine>>();
  return *groups;
}

std::atomic<bool> forked{false};  // the job's engine belongs to the parent process
int next_group = kFirstGroup;
int first_own_group = kFirstGroup;  // groups with a lower id belong to the parent process

Counters& CountersOfLeftGroups() {
  static auto* counters = new Counters(Metrics().Values());
  return *counters;
}

void AddCounters(const Engine& engine, Counters& sums) {
  const Counters counters = engine.metrics().Values();
  for (std::size_t i = 0; i < sums.size(); ++i) sums[i].second += counters[i].second;
}

void AfterForkInChild() {
  if (Slot() != nullptr) {
    forked.store(true);
    Slot()->CloseInForkedChild();
  }
  for (const auto& [id, engine] : Groups()) {
    if (id >= first_own_group) engine->CloseInForkedChild();
  }
  first_own_group = next_group;
}

void Register(Engine& engine, bool is_group) {
  [[maybe_unused]] static const int registered = pthread_atfork(nullptr, nullptr, AfterForkInChild);
  if (Slot() == nullptr && Groups().empty()) CountersOfLeftGroups() = Metrics().Values();
  AddToReport(engine, is_group);
}

}  // namespace

bool HasEngine() { return Slot() != nullptr && !forked.load(); }

const std::shared_ptr<Engine>& CurrentEngine() {
  if (HasEngine()) return Slot();
  Raise(
      Status(StatusCode::kNotInitialized,
             forked.load()
                 ? "this process was forked after hvd.init(): it can query its rank and size, but "
                   "only the parent can run collectives"
                 : "hora has not been initialized; call hvd.init() first (a worker process started "
                   "by a rank cannot call it, and can only query its rank and size)"));
}

void InstallEngine(std::shared_ptr<Engine> engine) {
  Register(*engine, /*is_group=*/false);
  Slot() = std::move(engine);
}

std::shared_ptr<Engine> RemoveEngine() {
  if (forked.load()) return nullptr;  // the engine's threads exist only in the parent
  return std::exchange(Slot(), nullptr);
}

int InstallGroup(std::shared_ptr<Engine> engine) {
  Register(*engine, /*is_group=*/true);
  Groups()[next_group] = std::move(engine);
  return next_group++;
}

std::shared_ptr<Engine> RemoveGroup(int id) {
  if (id < first_own_group) return nullptr;
  const auto found = Groups().extract(id);
  if (found.empty()) return nullptr;
  AddCounters(*found.mapped(), CountersOfLeftGroups());
  return found.mapped();
}

Counters SumOfCounters() {
  Counters sums = CountersOfLeftGroups();
  const bool has_group = Groups().lower_bound(first_own_group) != Groups().end();
  if (HasEngine() || !has_group) AddCounters(*CurrentEngine(), sums);
  for (const auto& [id, engine] : Groups()) {
    if (id >= first_own_group) AddCounters(*engine, sums);
  }
  return sums;
}

const std::shared_ptr<Engine>& EngineOf(int process_set) {
  if (process_set < kFirstGroup) return CurrentEngine();
  const auto found = Groups().find(process_set);
  const bool is_inherited = process_set < first_own_group;
  if (found != Groups().end() && !is_inherited) return found->second;
  Raise(Status(StatusCode::kNotInitialized,
               is_inherited ? "this process was forked after the group had formed; only the "
                              "parent may use it"
                            : "this process is not in the group: it has left the group, or the "
                              "group has not formed yet"));
}

Result<std::shared_ptr<ProcessSet>> FindSet(int process_set) {
  return EngineOf(process_set)->Find(process_set < kFirstGroup ? process_set : 0);
}

std::shared_ptr<ProcessSet> SetOrRaise(int process_set) {
  return ValueOrRaise(FindSet(process_set));
}

}  // namespace hora::bindings
