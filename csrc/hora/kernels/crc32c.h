// CRC-32C (Castagnoli), as in iSCSI (RFC 3720) and ext4. Detects corruption, not tampering.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace hora {

// Returns the checksum of `bytes`. To extend a checksum, pass it as `previous`. Thread-safe.
std::uint32_t Crc32c(std::span<const std::byte> bytes, std::uint32_t previous = 0);

}  // namespace hora
