// ResponseCache: an LRU cache of agreed responses, so that a repeated request is sent as one bit.
#pragma once

#include <cstdint>
#include <functional>
#include <queue>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "hora/wire/control_message.h"
#include "hora/wire/response.h"

namespace hora {

// Every rank applies the same agreements in the same order, so all caches are equal after the same
// number of agreements. The contents must not depend on anything else. Not thread-safe.
class ResponseCache {
 public:
  struct Insertion {
    int slot = -1;           // -1 if the capacity is 0
    SharedResponse evicted;  // the slot's previous response, if it had another name
  };

  explicit ResponseCache(std::uint32_t capacity) : capacity_(capacity) {}

  int Find(std::string_view name) const;  // the slot, or -1
  bool Contains(int slot) const;
  bool ContainsAll(const SlotSet& slots) const;
  const Response& at(int slot) const { return *shared(slot); }  // slot must be in use
  const SharedResponse& shared(int slot) const {
    return entries_[static_cast<std::size_t>(slot)].response;
  }
  std::size_t size() const { return slots_.size(); }

  // Returns whether the response in `slot` matches this request of `rank`.
  bool Matches(int slot, const Request& request, int rank) const;

  void Touch(int slot);  // marks the slot as the most recently used

  // Stores the response in its name's slot. A new name gets the lowest free slot, or the LRU slot
  // if the cache is full.
  Insertion Insert(SharedResponse response);
  void Erase(int slot);

 private:
  struct Entry {
    SharedResponse response;
    int older = -1;  // links of the LRU list
    int newer = -1;
  };

  Entry& entry(int slot) { return entries_[static_cast<std::size_t>(slot)]; }
  int TakeFreeSlot();
  void Fill(int slot, SharedResponse response);
  void Link(int slot);
  void Unlink(int slot);
  void SetUsed(int slot, bool used);

  std::uint32_t capacity_;
  std::vector<Entry> entries_;
  std::vector<std::uint64_t> used_;                  // a bit per slot
  std::unordered_map<std::string_view, int> slots_;  // refers to the names in the responses
  std::priority_queue<int, std::vector<int>, std::greater<>> free_;
  int oldest_ = -1;
  int newest_ = -1;
};

}  // namespace hora
