#include "hora/kernels/packing/packing.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "hora/base/int_math.h"
#include "hora/kernels/cpu_features.h"
#include "hora/kernels/packing/block_kernels.h"

namespace hora {
namespace packing {
namespace {

constexpr std::size_t kSampledBlocks = 4;
constexpr std::size_t kSampledWords = 256;

const BlockKernelTable& ActiveBlockKernels() {
#if defined(__x86_64__)
  if (ActiveCpuLevel() >= CpuLevel::kAvx2) return Avx2BlockKernels();
#elif defined(__aarch64__)
  if (ActiveCpuLevel() >= CpuLevel::kNeon) return NeonBlockKernels();
#endif
  return PortableBlockKernels();
}

std::uint8_t* DataOf(std::span<std::byte> bytes) {
  return reinterpret_cast<std::uint8_t*>(bytes.data());
}

// Visits the blocks of a stream at ascending offsets. A block that is not contiguous, or that is
// incomplete, passes through a buffer.
class BlockCursor {
 public:
  explicit BlockCursor(ByteStream& stream) : stream_(stream) {}

  const std::uint8_t* Read(std::size_t offset) {
    if (const std::uint8_t* const block = Contiguous(offset)) return block;
    const std::size_t size = SizeAt(offset);
    stream_.Gather(offset, std::span(buffer_).first(size));
    std::ranges::fill(std::span(buffer_).subspan(size), std::byte{0});
    return DataOf(buffer_);
  }

  // Returns the memory for the block, which the caller fills before it calls EndWrite.
  std::uint8_t* BeginWrite(std::size_t offset) {
    std::uint8_t* const block = Contiguous(offset);
    is_buffered_ = block == nullptr;
    return is_buffered_ ? DataOf(buffer_) : block;
  }
  // Returns false if the padding is not zero.
  bool EndWrite(std::size_t offset) {
    if (!is_buffered_) return true;
    const std::size_t size = SizeAt(offset);
    stream_.Scatter(offset, std::span(buffer_).first(size));
    return std::ranges::all_of(std::span(buffer_).subspan(size),
                               [](std::byte byte) { return byte == std::byte{0}; });
  }

 private:
  std::size_t SizeAt(std::size_t offset) const {
    return std::min(kBlockBytes, stream_.size() - offset);
  }
  std::uint8_t* Contiguous(std::size_t offset) {
    if (offset >= segment_offset_ + segment_.size()) {
      segment_ = stream_.FirstSegment(offset, stream_.size() - offset);
      segment_offset_ = offset;
    }
    const std::span<std::byte> rest = segment_.subspan(offset - segment_offset_);
    return rest.size() >= kBlockBytes ? DataOf(rest) : nullptr;
  }

  ByteStream& stream_;
  std::span<std::byte> segment_;
  std::size_t segment_offset_ = 0;
  bool is_buffered_ = false;
  std::array<std::byte, kBlockBytes> buffer_;
};

// Returns whether one of a few blocks shrinks by a sixteenth.
bool HasShrinkingSample(ByteStream& from, const BlockKernelTable& kernels) {
  BlockCursor blocks(from);
  std::array<std::uint8_t, kMaxPackedBlockBytes> packed;
  const std::size_t stride = RoundUp(CeilDivide(from.size(), kSampledBlocks), kBlockBytes);
  for (std::size_t offset = 0; offset < from.size(); offset += stride) {
    const std::size_t size = std::min(kBlockBytes, from.size() - offset);
    std::uint8_t modes = 0;
    if (kernels.pack(blocks.Read(offset), true, modes, packed.data()) < size - size / 16) {
      return true;
    }
  }
  return false;
}

// Returns whether one of up to kSampledWords groups begins with 8 bytes of zeros.
bool HasZeroSample(ByteStream& from) {
  const std::size_t stride = RoundUp(CeilDivide(from.size(), kSampledWords), kGroupBytes);
  bool has_zero = false;
  std::size_t at = 0;  // the next sample, relative to the segment
  from.ForEachSegment(0, from.size(), [&](std::span<const std::byte> segment) {
    for (; at < segment.size(); at += stride) {
      std::uint64_t word = 1;
      if (at + sizeof(word) <= segment.size()) std::memcpy(&word, &segment[at], sizeof(word));
      has_zero |= word == 0;
    }
    at -= segment.size();
  });
  return has_zero;
}

std::optional<std::size_t> PackBlocks(ByteStream& from, std::span<std::byte> to, bool splits,
                                      const BlockKernelTable& kernels) {
  BlockCursor blocks(from);
  std::array<std::uint8_t, kMaxPackedBlockBytes> spare;
  std::uint8_t modes = 0;
  std::uint8_t* zero_count = nullptr;  // of the run of zeros that the last item is
  std::size_t size = 0;
  for (std::size_t offset = 0; offset < from.size(); offset += kBlockBytes) {
    std::uint8_t* const out = DataOf(to) + size;
    const std::size_t room = to.size() - size;
    std::uint8_t* const item = room >= spare.size() ? out : spare.data();
    std::size_t bytes = kernels.pack(blocks.Read(offset), splits, modes, item);
    const bool is_zero = bytes == 0;
    if (is_zero && zero_count != nullptr && *zero_count < UINT8_MAX) {
      ++*zero_count;
      continue;
    }
    if (is_zero) std::fill_n(item, bytes = 2, 0);
    if (bytes > room) return std::nullopt;
    if (item != out) std::memcpy(out, item, bytes);
    zero_count = is_zero ? out + 1 : nullptr;
    size += bytes;
  }
  return size;
}

bool UnpackBlocks(std::span<const std::uint8_t> from, ByteStream& to) {
  const BlockKernelTable& kernels = ActiveBlockKernels();
  BlockCursor blocks(to);
  // The kernels check no bounds, so they read the end of the input from a padded copy.
  std::array<std::uint8_t, 2 * kMaxPackedBlockBytes> padded;
  bool is_padded = false;
  for (std::size_t offset = 0; offset < to.size();) {
    if (from.size() < 2) return false;
    const std::size_t left = to.size() - offset;
    if (from[0] == 0) {
      const std::size_t bytes = (from[1] + std::size_t{1}) * kBlockBytes;
      if (bytes >= left + kBlockBytes) return false;
      to.ForEachSegment(offset, std::min(bytes, left), [](std::span<std::byte> segment) {
        std::memset(segment.data(), 0, segment.size());
      });
      offset += bytes;
      from = from.subspan(2);
      continue;
    }
    if (from.size() < kMaxPackedBlockBytes && !is_padded) {
      std::fill_n(std::ranges::copy(from, padded.begin()).out, kMaxPackedBlockBytes, 0);
      from = std::span(padded).first(from.size());
      is_padded = true;
    }
    if (left < kBlockBytes && from[0] >> CeilDivide(left, kGroupBytes) != 0) return false;
    const std::size_t used = kernels.unpack(from.data(), blocks.BeginWrite(offset));
    if (used == 0 || used > from.size() || !blocks.EndWrite(offset)) return false;
    offset += kBlockBytes;
    from = from.subspan(used);
  }
  return from.empty();
}

}  // namespace
}  // namespace packing

Packing FastPacking() {
  return ActiveCpuLevel() == CpuLevel::kScalar ? Packing::kZeros : Packing::kAll;
}

// The samples spare data that cannot shrink, such as float16 or quantized numbers, a whole pass.
std::optional<std::size_t> PackBytes(ByteStream& from, std::span<std::byte> to, Packing packing) {
  if (packing == Packing::kNone || from.empty()) return std::nullopt;
  const packing::BlockKernelTable& kernels = packing::ActiveBlockKernels();
  const bool splits = packing == Packing::kAll;
  if (!(splits && packing::HasShrinkingSample(from, kernels)) && !packing::HasZeroSample(from)) {
    return std::nullopt;
  }
  return packing::PackBlocks(from, to, splits, kernels);
}

bool UnpackBytes(std::span<const std::byte> from, ByteStream& to) {
  return packing::UnpackBlocks({reinterpret_cast<const std::uint8_t*>(from.data()), from.size()},
                               to);
}

}  // namespace hora
