#include "hora/net/transport/stripe_budget.h"

namespace hora {
namespace {

// A move costs a handshake and a slow start, so peers with similar traffic must not trade stripes.
constexpr std::uint64_t kMinGain = 2;

}  // namespace

StripeBudget::Usage& StripeBudget::UsageOf(int peer) {
  const auto index = static_cast<std::size_t>(peer);
  if (index >= usage_.size()) usage_.resize(index + 1);
  return usage_[index];
}

void StripeBudget::AddBytes(int peer, std::size_t bytes) {
  UsageOf(peer).bytes += bytes;
  bytes_since_halving_ += bytes;
  for (; bytes_since_halving_ >= half_life_bytes_; bytes_since_halving_ -= half_life_bytes_) {
    for (Usage& usage : usage_) usage.bytes /= 2;
  }
}

void StripeBudget::AddStripe(int peer) {
  ++UsageOf(peer).stripes;
  --free_;
}

void StripeBudget::RemoveStripe(int peer) {
  --UsageOf(peer).stripes;
  ++free_;
}

// Compares the bytes per connection after the move. The primary connections count too.
std::optional<int> StripeBudget::FindDonor(int peer) const {
  if (static_cast<std::size_t>(peer) >= usage_.size()) return std::nullopt;
  const Usage& own = usage_[static_cast<std::size_t>(peer)];
  std::uint64_t lowest = own.bytes / static_cast<std::uint64_t>(own.stripes + 2) / kMinGain;
  std::optional<int> donor;
  for (std::size_t other = 0; other < usage_.size(); ++other) {
    if (usage_[other].stripes == 0) continue;
    const std::uint64_t load =
        usage_[other].bytes / static_cast<std::uint64_t>(usage_[other].stripes);
    if (load >= lowest) continue;
    lowest = load;
    donor = static_cast<int>(other);
  }
  return donor;
}

}  // namespace hora
