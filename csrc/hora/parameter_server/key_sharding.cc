#include "hora/parameter_server/key_sharding.h"

#include <algorithm>

#include "hora/base/hash.h"

namespace hora {

// FNV-1a. Its high bits are weak for short strings, so CombineHashes mixes them.
std::uint64_t HashOf(std::string_view text) {
  std::uint64_t hash = 0xcbf29ce484222325;
  for (const char c : text) hash = (hash ^ static_cast<unsigned char>(c)) * 0x100000001b3;
  return CombineHashes(hash, text.size());
}

std::uint64_t CombineHashes(std::uint64_t a, std::uint64_t b) {
  return MixBits(a ^ (b * 0x9e3779b97f4a7c15));
}

KeySharding::KeySharding(std::span<const std::string> names) {
  for (const std::string& name : names) servers_.push_back(HashOf(name));
}

std::size_t KeySharding::ServerOf(std::uint64_t key) const {
  const auto score = [key](std::uint64_t server) { return CombineHashes(server, key); };
  const auto highest = std::ranges::max_element(servers_, {}, score);
  return static_cast<std::size_t>(highest - servers_.begin());
}

}  // namespace hora
