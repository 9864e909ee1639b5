// Assigns keys to parameter servers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace hora {

// Returns a hash that is stable across processes and versions.
std::uint64_t HashOf(std::string_view text);
std::uint64_t CombineHashes(std::uint64_t a, std::uint64_t b);

// Rendezvous hashing (Thaler and Ravishankar 1998): a key belongs to the server with the highest
// hash of server name and key. Adding or removing a server moves only that server's keys.
class KeySharding {
 public:
  // `names` must not be empty. The assignment depends on the names, not on their order.
  explicit KeySharding(std::span<const std::string> names);

  std::size_t ServerOf(std::uint64_t key) const;  // an index into `names`

 private:
  std::vector<std::uint64_t> servers_;
};

}  // namespace hora
