#include "hora/membership/bootstrap/secrets.h"

#include <fcntl.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cstddef>
#include <cstring>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/random.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/net/secure/crypto.h"

namespace hora::bootstrap {
namespace {

constexpr char kCreateCommand[] = "(umask 077; openssl rand -hex 32 > FILE)";
constexpr std::size_t kMaxSecretFileBytes = 4096;

std::string ToHex(std::span<const std::byte> bytes) {
  std::string hex;
  for (const std::byte each : bytes) hex += fmt::format("{:02x}", std::to_integer<int>(each));
  return hex;
}

// Returns whether `text` has a byte that is neither in Windows-1252 nor part of a UTF-8 character.
bool HasUnknownEncoding(std::string_view text) {
  if (text.find('\0') != text.npos) return false;  // UTF-16 or UTF-32
  unsigned char previous = 0;
  for (const char each : text) {
    if (previous < 0x80 && std::strchr("\x81\x8d\x8f\x90\x9d", each) != nullptr) return true;
    previous = static_cast<unsigned char>(each);
  }
  return false;
}

}  // namespace

std::string RandomName() { return fmt::format("{:016x}", SecureRandom()); }

JobKey NewJobKey() {
  SecretKey key;
  const std::span<std::byte, 32> bytes = key.bytes();
  Check(getrandom(bytes.data(), bytes.size(), 0) == std::ssize(bytes), "getrandom must succeed");
  return JobKey(bytes);
}

std::string KeyToHex(const JobKey& key) { return ToHex(key.bytes()); }

std::optional<JobKey> KeyFromHex(std::string_view hex) {
  SecretKey key;
  if (hex.size() != 2 * key.bytes().size()) return std::nullopt;
  const char* digits = hex.data();
  for (std::byte& each : key.bytes()) {
    unsigned value = 0;
    if (std::from_chars(digits, digits + 2, value, 16).ptr != digits + 2) return std::nullopt;
    each = static_cast<std::byte>(value);
    digits += 2;
  }
  return JobKey(key.bytes());
}

Result<std::string> Fingerprint(const JobKey& key, std::string_view purpose) {
  const Result<Digest> digest = Hmac(key.bytes(), std::as_bytes(std::span(purpose)));
  if (!digest) return Fail(digest.error());
  return ToHex(std::span(*digest).first(8));
}

Result<JobCredentials> CredentialsOf(const JobKey& key) {
  Result<std::string> job_id = Fingerprint(key, "hora job id");
  if (!job_id) return Fail(job_id.error());
  return JobCredentials{.job_id = std::move(*job_id), .key = key};
}

std::optional<JobKey> ExtractKey(std::string_view content) {
  if (HasUnknownEncoding(content)) return std::nullopt;
  // Without zero bytes and byte order marks, the ASCII characters are the same in all encodings.
  std::string text(content);
  std::erase_if(text, [](char each) { return std::strchr("\xef\xbb\xbf\xfe\xff", each); });
  std::vector<JobKey> keys;
  std::string word;
  for (const char each : text + " ") {
    if ((each >= '0' && each <= '9') || (each >= 'a' && each <= 'z') ||
        (each >= 'A' && each <= 'Z') || each == '_') {
      word += each;
    } else if (const std::optional<JobKey> key = KeyFromHex(std::exchange(word, ""))) {
      keys.push_back(*key);
    }
  }
  if (keys.size() == 1) return keys[0];
  std::erase_if(text, [](char each) { return std::strchr(" \t\n\v\f\r", each); });
  return KeyFromHex(text);
}

Result<JobKey> ReadSecretFile(const std::string& path) {
  const auto invalid = [&](const std::string& fault) {
    return Fail(Error(StatusCode::kInvalidArgument, "secret file {}{}", path, fault));
  };
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK));
  struct stat status {};
  if (!file.valid() || fstat(file.get(), &status) != 0) {
    return invalid(
        fmt::format(": {}; {}make one with {}", std::strerror(errno),
                    errno == EACCES ? "for a Kubernetes Secret, set the pod's fsGroup, or " : "",
                    kCreateCommand));
  }
  if (!S_ISREG(status.st_mode)) return invalid(" is not a file");
  // Root may grant a key to a group of this process, as Kubernetes does with fsGroup.
  const bool is_granted = status.st_uid == 0 && (geteuid() != 0 || status.st_gid != 0) &&
                          (status.st_gid == getegid() || group_member(status.st_gid) != 0);
  if ((status.st_mode & (is_granted ? 037 : 077)) != 0) {
    return invalid(
        fmt::format(" has mode {:04o}: other users can access it (chmod 600 {}; for a "
                    "Kubernetes Secret, set defaultMode: 0400 and the pod's fsGroup)",
                    status.st_mode & 07777, path));
  }
  if (status.st_uid != geteuid() && status.st_uid != 0) {
    return invalid(fmt::format(" belongs to user {}, not to you", status.st_uid));
  }
  if (std::optional<JobKey> key = ExtractKey(ReadAtMost(file.get(), kMaxSecretFileBytes))) {
    return *key;
  }
  return invalid(fmt::format(" is not 64 hexadecimal digits; make one with {}", kCreateCommand));
}

}  // namespace hora::bootstrap
