// Wrappers for the OpenSSL primitives that the handshake uses.
#pragma once

#include <openssl/evp.h>

#include <array>
#include <cstddef>
#include <memory>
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

// Computes HMAC-SHA-256 with a fixed key. Not thread-safe. OpenSSL failures are kInternal.
class Authenticator {
 public:
  static Result<Authenticator> Open(const SecretKey& key);
  // Returns the HMAC of the concatenation of `parts`.
  Result<Digest> Sign(std::span<const std::span<const std::byte>> parts);

 private:
  struct Free {
    void operator()(EVP_MAC_CTX* context) const { EVP_MAC_CTX_free(context); }
  };
  explicit Authenticator(EVP_MAC_CTX* context) : context_(context) {}

  std::unique_ptr<EVP_MAC_CTX, Free> context_;
};

// HKDF-SHA-256 (RFC 5869), extract and expand. `salt` must not be empty. Thread-safe.
Result<SecretKey> DeriveKey(std::span<const std::byte> secret, std::span<const std::byte> salt,
                            std::string_view label);
Result<Nonce> RandomNonce();
// Compares in constant time for a given length.
bool SameBytes(std::span<const std::byte> a, std::span<const std::byte> b);

// Returns an error with `what` and this thread's OpenSSL error queue, and clears the queue.
Status CryptoFailed(std::string_view what);

}  // namespace hora
