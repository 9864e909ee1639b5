// Job keys and random names, and the secret file for jobs whose launcher cannot distribute a key.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "hora/base/result.h"
#include "hora/net/secure/job_key.h"

namespace hora::bootstrap {

inline constexpr char kSecretFileVariable[] = "HORA_SECRET_FILE";

// Returns 16 random hexadecimal digits.
std::string RandomName();

JobKey NewJobKey();

// Convert between a key and 64 hexadecimal digits.
std::string KeyToHex(const JobKey& key);
std::optional<JobKey> KeyFromHex(std::string_view hex);

// Returns 16 hexadecimal digits that distinguish keys without revealing them. Each `purpose` gives
// an independent value.
Result<std::string> Fingerprint(const JobKey& key, std::string_view purpose);

// Returns `key` with a job id that is derived from it, and so equal on all ranks.
Result<JobCredentials> CredentialsOf(const JobKey& key);

// Returns the only key in a text, or else all of its hexadecimal digits as a key. Accepts untrusted
// input, in UTF-8, UTF-16, UTF-32 or Windows-1252.
std::optional<JobKey> ExtractKey(std::string_view content);

// Reads the key from a file that only its owner can access. Errors never quote the file.
Result<JobKey> ReadSecretFile(const std::string& path);

}  // namespace hora::bootstrap
