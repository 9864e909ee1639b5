// The memory that a call reads and writes, which decides whether it may run alongside another call.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace hora {

// A set of address ranges in host or device memory. Never accesses that memory.
class Footprint {
 public:
  struct Range {
    std::uintptr_t begin = 0;
    std::uintptr_t end = 0;
    bool is_written = false;

    static Range Of(std::span<const std::byte> bytes, bool is_written) {
      const auto begin = reinterpret_cast<std::uintptr_t>(bytes.data());
      return {begin, begin + bytes.size(), is_written};
    }
  };

  Footprint() = default;
  // The ranges may overlap and have any order. Ignores those that are empty or begin at null.
  explicit Footprint(std::vector<Range> ranges);

  void Add(const Footprint& other);

  // Returns whether one of the footprints writes a byte that the other reads or writes.
  bool ConflictsWith(const Footprint& other) const {
    return begin_ < other.end_ && other.begin_ < end_ && HasConflictingRange(other);
  }

  // Returns whether one of the ranges writes a byte that another of them reads or writes.
  bool ConflictsWithItself() const;

 private:
  bool HasConflictingRange(const Footprint& other) const;

  std::uintptr_t begin_ = 0;  // the bounds of all ranges
  std::uintptr_t end_ = 0;
  std::vector<Range> ranges_;  // sorted by `begin`
};

}  // namespace hora
