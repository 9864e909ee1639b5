// Size limits of control messages. Both the sender and the receiver enforce them.
#pragma once

#include <cstddef>

namespace hora {

inline constexpr std::size_t kMaxFrameBytes = 64u << 20;  // size of one encoded message
inline constexpr std::size_t kMaxNameBytes = 4096;        // length of a tensor's name
inline constexpr std::size_t kMaxMessageBytes = 16384;    // a longer Status message is truncated
inline constexpr std::size_t kMaxDimensions = 64;         // dimensions of a shape
inline constexpr std::size_t kMaxSetWords = 16384;        // words of a bit set: 2^20 members
inline constexpr std::size_t kMaxGroupTensors = 65536;    // tensors in a grouped operation
inline constexpr std::size_t kMaxRows = 1u << 21;         // row counts of one allgather

}  // namespace hora
