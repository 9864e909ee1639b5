// Generated names for unnamed operations.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "hora/engine/process_set.h"

namespace hora::bindings {

struct NameRing;

// Reserves a name such as "allreduce.noname.3", so that the n-th unnamed operation of a kind and
// process set matches the n-th one on every other rank. Names repeat after 256, which lets unnamed
// operations hit the response cache. Pending operations must have distinct names, so reusing a name
// waits for its previous operation; otherwise operation n could match another rank's n + 256.
//
// Requires the GIL. The order among racing threads is unspecified.
class AutoName {
 public:
  // `number` is the id by which Python knows `set`. `tag` is a string literal with its own counter:
  // "noname", or "compiled" in compiled graphs. May block with the GIL released, and propagates
  // exceptions from signal handlers.
  AutoName(ProcessSet& set, int number, OpKind kind, std::string_view tag);
  // Unless Commit was called, releases the name, because the other ranks never saw the operation.
  // The name stays used if another thread has already reserved a later one.
  ~AutoName();
  AutoName(const AutoName&) = delete;
  AutoName& operator=(const AutoName&) = delete;

  const std::string& text() const;
  void Commit(const std::shared_ptr<Handle>& handle);  // call after a successful submission

 private:
  const std::shared_ptr<NameRing> ring_;
  const std::size_t index_;
  bool is_committed_ = false;
};

// Restarts the counters of one process set, or of all sets. Every rank calls this at the same
// point: when it enters a group, and after join(), when the ranks' counters may differ.
void ResetAutoNames(std::optional<int> process_set);

}  // namespace hora::bindings
