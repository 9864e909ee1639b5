// Names for operations that the caller did not name.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "hora/engine/process_set.h"

namespace hora::bindings {

struct NameRing;

// "allreduce.noname.3": the n-th unnamed operation of a kind and process set meets the n-th one of
// every other rank. The names repeat after 256, because the engine remembers what ranks agreed on
// by name: a loop over unnamed operations costs one bit of negotiation for each, as with names. Two
// open operations must not share a name, so whoever comes to one again waits for the operation that
// had it last: without that back-pressure, the n-th could meet the (n+256)-th.
//
// Guarded by the GIL. Which of two racing threads gets which name is up to them.
class AutoName {
 public:
  // `word`, a literal, counts for itself: "noname", or "compiled" for those of compiled graphs. May
  // block, and release the GIL; raises what a signal handler raised.
  // `number` is that by which Python knows the set.
  AutoName(ProcessSet& set, int number, OpKind kind, std::string_view word);
  // An operation that was refused gives its name back: of that one the other ranks know nothing.
  // Not once another thread has a later name.
  ~AutoName();
  AutoName(const AutoName&) = delete;
  AutoName& operator=(const AutoName&) = delete;

  const std::string& text() const;
  void Keep(const std::shared_ptr<Handle>& handle);  // the operation has been submitted

 private:
  const std::shared_ptr<NameRing> ring_;
  const std::size_t place_;
  bool is_kept_ = false;
};

// Counts from 0 again, in one process set or in all. Every rank does so at the same point: when it
// joins a group, and after join(), before which some ranks have submitted more than others.
void ResetAutoNames(std::optional<int> process_set);

}  // namespace hora::bindings
