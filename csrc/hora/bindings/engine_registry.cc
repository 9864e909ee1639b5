#include "hora/bindings/engine_registry.h"

#include <pthread.h>

#include <atomic>
#include <map>
#include <utility>

#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {
namespace {

// Never destroyed: at the exit of a forked child there is no thread left that a destructor could
// join.
std::shared_ptr<Engine>& Slot() {
  static auto* slot = new std::shared_ptr<Engine>();
  return *slot;
}

std::map<int, std::shared_ptr<Engine>>& Groups() {
  static auto* groups = new std::map<int, std::shared_ptr<Engine>>();
  return *groups;
}

std::atomic<bool> forked{false};

void InChildOfFork() {
  if (Slot() == nullptr && Groups().empty()) return;
  forked.store(true);
  if (Slot() != nullptr) Slot()->CloseInForkedChild();
  for (const auto& [number, engine] : Groups()) engine->CloseInForkedChild();
}

void WatchForks() {
  [[maybe_unused]] static const int registered = pthread_atfork(nullptr, nullptr, InChildOfFork);
}

}  // namespace

bool HasEngine() { return Slot() != nullptr && !forked.load(); }

const std::shared_ptr<Engine>& CurrentEngine() {
  if (HasEngine()) return Slot();
  Raise(Status(StatusCode::kNotInitialized,
               forked.load()
                   ? "this process was forked after hvd.init(): it knows the numbers of its rank, "
                     "but only the parent takes part in operations"
                   : "hora has not been initialised; call hvd.init() first (workers that a rank "
                     "has started cannot: they know its numbers only)"));
}

void InstallEngine(std::shared_ptr<Engine> engine) {
  WatchForks();
  Slot() = std::move(engine);
}

std::shared_ptr<Engine> RemoveEngine() {
  if (forked.load()) return nullptr;  // the parent's, with threads that do not exist here
  return std::exchange(Slot(), nullptr);
}

int InstallGroup(std::shared_ptr<Engine> engine) {
  WatchForks();
  static int next = kFirstGroup;
  Groups()[next] = std::move(engine);
  return next++;
}

std::shared_ptr<Engine> RemoveGroup(int number) {
  if (forked.load()) return nullptr;
  const auto found = Groups().extract(number);
  return found.empty() ? nullptr : found.mapped();
}

const std::shared_ptr<Engine>& EngineOf(int process_set) {
  if (process_set < kFirstGroup) return CurrentEngine();
  const auto found = Groups().find(process_set);
  if (found != Groups().end() && !forked.load()) return found->second;
  Raise(Status(StatusCode::kNotInitialized,
               forked.load() ? "this process was forked after the group had formed; only the "
                               "parent may use it"
                             : "this process is not in the group: it has left it, or the group has "
                               "yet to form"));
}

Result<std::shared_ptr<ProcessSet>> FindSet(int process_set) {
  return EngineOf(process_set)->Find(process_set < kFirstGroup ? process_set : 0);
}

}  // namespace hora::bindings
