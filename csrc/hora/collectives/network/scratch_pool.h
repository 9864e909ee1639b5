// Temporary memory that collectives reuse between calls.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <memory>
#include <new>
#include <utility>
#include <vector>

#include "hora/base/int_math.h"

namespace hora {

// Owns the free buffers, whose sizes are powers of two. Returns the most recently used one first,
// because it is probably still cached. Buffers are not initialized. Not thread-safe.
class ScratchPool {
 public:
  static constexpr std::size_t kAlignment = 64;

  struct Deleter {
    void operator()(std::byte* data) const { operator delete (data, std::align_val_t{kAlignment}); }
  };
  struct Buffer {
    std::unique_ptr<std::byte, Deleter> data;
    std::size_t log2_bytes = 0;
  };

  Buffer Take(std::size_t bytes) {
    const auto log2_bytes = static_cast<std::size_t>(std::bit_width((bytes - 1) | kAlignment));
    const std::size_t capacity = std::size_t{1} << log2_bytes;
    std::vector<Buffer>& buffers = free_[log2_bytes];
    if (buffers.empty()) {
      void* const data = operator new (capacity, std::align_val_t{kAlignment});
      return {{static_cast<std::byte*>(data), Deleter()}, log2_bytes};
    }
    Buffer buffer = std::move(buffers.back());
    buffers.pop_back();
    free_bytes_ -= capacity;
    return buffer;
  }

  void Return(Buffer buffer) {
    if (free_bytes_ > kMaxFreeBytes) {  // the buffers probably have sizes that are no longer used
      for (std::vector<Buffer>& buffers : free_) buffers.clear();
      free_bytes_ = 0;
    }
    free_bytes_ += std::size_t{1} << buffer.log2_bytes;
    free_[buffer.log2_bytes].push_back(std::move(buffer));
  }

 private:
  static constexpr std::size_t kMaxFreeBytes = 128 * kMiB;

  std::array<std::vector<Buffer>, 64> free_;
  std::size_t free_bytes_ = 0;
};

}  // namespace hora
