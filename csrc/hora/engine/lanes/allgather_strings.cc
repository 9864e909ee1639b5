#include "hora/engine/lanes/allgather_strings.h"

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <utility>

#include "hora/base/format.h"

namespace hora {

// Each rank has a fixed-size slot that holds the length and then the string.
Result<std::vector<std::string>> AllgatherStringsOnLane(CollectiveBackend& backend, int rank,
                                                        int size, std::string_view local,
                                                        std::size_t max_bytes) {
  const auto ranks = static_cast<std::size_t>(size);
  const std::size_t slot_bytes = sizeof(std::uint32_t) + max_bytes;
  std::vector<std::byte> own(slot_bytes);
  std::vector<std::byte> all(slot_bytes * ranks);
  const auto length = static_cast<std::uint32_t>(std::min(local.size(), max_bytes));
  std::memcpy(own.data(), &length, sizeof(length));
  if (length != 0) std::memcpy(own.data() + sizeof(length), local.data(), length);

  CollectiveCall call{
      .params = {.kind = OpKind::kAllgather, .dtype = DType::kUInt8, .shape = Shape{0}},
      .size = size};
  call.bytes_per_rank.assign(ranks, slot_bytes);
  call.inputs.emplace_back(std::vector{std::span(own)});
  for (std::size_t source = 0; source < ranks; ++source) {
    call.outputs.emplace_back(std::vector{std::span(all).subspan(source * slot_bytes, slot_bytes)});
  }
  if (Status status = backend.Execute(call); !status.ok()) return Fail(std::move(status));

  std::vector<std::string> texts;
  for (std::size_t source = 0; source < ranks; ++source) {
    const std::byte* const from = all.data() + source * slot_bytes;
    std::uint32_t received = 0;
    std::memcpy(&received, from, sizeof(received));
    if (received > max_bytes) {
      return Fail(Error(StatusCode::kInternal,
                        "rank {} received an invalid string of {} bytes from group rank {}", rank,
                        received, source));
    }
    texts.emplace_back(reinterpret_cast<const char*>(from) + sizeof(received), received);
  }
  return texts;
}

}  // namespace hora
