#include "hora/net/secure/crypto.h"

#include <gtest/gtest.h>

#include <cstring>
#include <numeric>
#include <string>
#include <vector>

namespace hora {
namespace {

std::string Hex(std::span<const std::byte> bytes) {
  std::string text;
  for (const std::byte byte : bytes) {
    constexpr std::string_view kDigits = "0123456789abcdef";
    text += kDigits[std::to_integer<unsigned>(byte) >> 4];
    text += kDigits[std::to_integer<unsigned>(byte) & 15];
  }
  return text;
}

std::span<const std::byte> BytesOf(std::string_view text) { return std::as_bytes(std::span(text)); }

// RFC 4231, test case 2. HMAC pads a short key with zeros.
TEST(Crypto, HmacMatchesRfc4231) {
  SecretKey key;
  std::memcpy(key.bytes().data(), "Jefe", 4);
  EXPECT_EQ(Hex(Hmac(key.bytes(), BytesOf("what do ya want for nothing?")).value()),
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
}

// RFC 5869, test case 1; its first 32 bytes.
TEST(Crypto, HkdfMatchesRfc5869) {
  const std::vector<std::byte> secret(22, std::byte{0x0b});
  std::vector<unsigned char> salt(13);
  std::iota(salt.begin(), salt.end(), 0);
  const SecretKey key =
      DeriveKey(secret, std::as_bytes(std::span(salt)), "\xf0\xf1\xf2\xf3\xf4\xf5\xf6\xf7\xf8\xf9")
          .value();
  EXPECT_EQ(Hex(key.bytes()), "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf");
}

TEST(Crypto, MovingAKeyZeroesTheSource) {
  SecretKey key;
  key.bytes()[0] = std::byte{1};
  const SecretKey moved = std::move(key);
  EXPECT_EQ(moved.bytes()[0], std::byte{1});
  EXPECT_EQ(key.bytes()[0], std::byte{0});  // NOLINT(bugprone-use-after-move)
}

TEST(Crypto, ComparesAllBytes) {
  EXPECT_TRUE(SameBytes(BytesOf("abc"), BytesOf("abc")));
  EXPECT_FALSE(SameBytes(BytesOf("abc"), BytesOf("abx")));
  EXPECT_FALSE(SameBytes(BytesOf("abc"), BytesOf("ab")));
  EXPECT_NE(RandomNonce().value(), RandomNonce().value());
}

}  // namespace
}  // namespace hora
