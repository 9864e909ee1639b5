// ResponseCache: an LRU cache of agreed responses, so that a repeated request is sent as one bit.
#pragma once

#include <cstdint>
#include <functional>
#include <list>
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
  ResponseCache(const ResponseCache&) = delete;
  ResponseCache& operator=(const ResponseCache&) = delete;

  int Find(std::string_view name) const;  // the slot, or -1
  bool Contains(int slot) const { return used_.Contains(slot); }
  bool ContainsAll(const SlotSet& slots) const;
  const Response& at(int slot) const { return *shared(slot); }  // slot must be in use
  const SharedResponse& shared(int slot) const {
    return entries_[static_cast<std::size_t>(slot)].response;
  }
  std::size_t size() const { return slots_.size(); }

  // Returns whether the response in `slot` matches this request of `rank`.
  bool Matches(int slot, const Request& request, int rank) const;

  // Marks the slot as the most recently used.
  void Touch(int slot) { lru_.splice(lru_.end(), lru_, entry(slot).position); }

  // Stores the response in its name's slot. A new name gets the lowest free slot, or the LRU slot
  // if the cache is full.
  Insertion Insert(SharedResponse response);
  void Erase(int slot);

 private:
  struct Entry {
    SharedResponse response;
    std::list<int>::iterator position;  // in lru_
  };

  Entry& entry(int slot) { return entries_[static_cast<std::size_t>(slot)]; }
  int TakeFreeSlot();

  std::uint32_t capacity_;
  std::vector<Entry> entries_;
  SlotSet used_;
  std::list<int> lru_;                               // the used slots, least recently used first
  std::unordered_map<std::string_view, int> slots_;  // refers to the names in the responses
  std::priority_queue<int, std::vector<int>, std::greater<>> free_;
};

}  // namespace hora
