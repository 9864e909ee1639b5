// A hash table of TensorEntry by name.
#pragma once

#include <cstddef>
#include <deque>
#include <string_view>
#include <vector>

#include "hora/queue/tensor_entry.h"

namespace hora {

// Owns the entries and recycles their memory, so the steady state does not allocate. Entries have
// stable addresses. Not thread-safe.
class EntryTable {
 public:
  EntryTable();

  // Returns null and leaves `entry` unchanged if its name is already in the table.
  TensorEntry* Insert(TensorEntry&& entry);
  TensorEntry* Find(std::string_view name);
  void Erase(TensorEntry* entry);
  void Clear();  // keeps the memory for reuse

  std::size_t size() const { return size_; }

  template <class Visit>
  void ForEach(Visit&& visit) const {
    for (const Node* node : buckets_) {
      for (; node != nullptr; node = node->next) visit(*node);
    }
  }

 private:
  struct Node : TensorEntry {
    std::size_t hash = 0;
    Node* next = nullptr;  // the next node in the bucket or in the free list
  };

  Node*& BucketOf(std::size_t hash) { return buckets_[hash & (buckets_.size() - 1)]; }
  Node* TakeNode();
  void Grow();

  std::deque<Node> nodes_;
  Node* free_ = nullptr;
  std::vector<Node*> buckets_;  // size is a power of two and at least size_
  std::size_t size_ = 0;
};

}  // namespace hora
