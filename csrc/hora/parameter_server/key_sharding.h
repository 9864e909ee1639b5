// Which server keeps what.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace hora {

// Of a text, the same in every process and version.
std::uint64_t HashOf(std::string_view text);
// Of two hashes, as evenly spread as they are.
std::uint64_t CombineHashes(std::uint64_t a, std::uint64_t b);

// Consistent hashing: each server draws a number for a key, and the highest has it (rendezvous
// hashing, Thaler and Ravishankar 1998). So a server more takes its share of the keys from the
// others, one less leaves its own to them, and no other key moves. A value type.
class KeySharding {
 public:
  // At least one; the order does not matter, only how they are called.
  explicit KeySharding(std::span<const std::string> names);

  std::size_t ServerOf(std::uint64_t key) const;  // its place among the names

 private:
  std::vector<std::uint64_t> servers_;
};

}  // namespace hora
