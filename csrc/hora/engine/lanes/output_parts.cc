#include "hora/engine/lanes/output_parts.h"

#include <string>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"

namespace hora {

Status CheckOutputParts(const TensorEntry& entry, std::span<const std::uint64_t> sent_bytes,
                        const RankMap& names) {
  const auto& parts = entry.output_parts;
  const OpParams& params = entry.request.params;
  const auto sent = [&](std::size_t rank) { return sent_bytes[rank] / SizeOf(params.dtype); };
  const auto held = [&](std::size_t rank) { return parts[rank].size() / SizeOf(params.dtype); };
  std::size_t wrong = 0;
  while (wrong < parts.size() && sent_bytes[wrong] == parts[wrong].size()) ++wrong;
  if (wrong == parts.size()) return Status::Ok();

  std::size_t total_sent = 0;
  std::size_t total_held = 0;
  for (std::size_t rank = 0; rank < parts.size(); ++rank) {
    total_sent += sent(rank);
    total_held += held(rank);
  }
  const int sender = names.Of(static_cast<int>(wrong));
  std::string fault = fmt::format("rank {} sent {} element(s), but its part of the output holds {}",
                                  sender, sent(wrong), held(wrong));
  if (total_sent != total_held) {
    fault = fmt::format("received {} elements, but the outputs hold {}: {}", total_sent, total_held,
                        fault);
  }
  return Error(StatusCode::kInvalidArgument,
               "{}: {}. Pass the output sizes that the other ranks send.",
               OpText(params.kind, entry.request.name), fault)
      .WithReason(ErrorReason::kShapeMismatch, RankSet::Of(sender));
}

}  // namespace hora
