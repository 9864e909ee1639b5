// Wrappers for the OpenSSL primitives that the handshake uses.
#pragma once

#include <array>
#include <cstddef>
#include <span>
#include <string_view>

#include "hora/base/result.h"

namespace hora {

using Digest = std::array<std::byte, 32>;
using Nonce = std::array<std::byte, 32>;

// A move-only key that is zeroed on destruction.
class SecretKey {
 public:
  SecretKey() = default;
  SecretKey(SecretKey&& other) noexcept;
  SecretKey& operator=(SecretKey&& other) noexcept;
  ~SecretKey();

  std::span<std::byte, 32> bytes() { return bytes_; }
  std::span<const std::byte, 32> bytes() const { return bytes_; }

 private:
  std::array<std::byte, 32> bytes_{};
};

// HMAC-SHA-256 (RFC 2104). Thread-safe. OpenSSL failures are kInternal.
Result<Digest> Hmac(std::span<const std::byte> key, std::span<const std::byte> message);
// HKDF-SHA-256 (RFC 5869), extract and expand. `salt` must not be empty. Thread-safe.
Result<SecretKey> DeriveKey(std::span<const std::byte> secret, std::span<const std::byte> salt,
                            std::string_view label);
Result<Nonce> RandomNonce();
// Compares in constant time for a given length.
bool SameBytes(std::span<const std::byte> a, std::span<const std::byte> b);

// Returns an error with `what` and this thread's OpenSSL error queue, and clears the queue.
Status CryptoFailed(std::string_view what);

}  // namespace hora
