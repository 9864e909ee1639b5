#include "hora/engine/lanes/output_parts.h"

#include <string>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"

namespace hora {

Status OutputPartError(const TensorEntry& entry, int rank, std::uint64_t sent_bytes,
                       const RankMap& global_ranks, std::string_view totals) {
  const std::size_t element = SizeOf(entry.request.params.dtype);
  const std::size_t held = entry.output_parts[static_cast<std::size_t>(rank)].size() / element;
  const int sender = global_ranks.Of(rank);
  return BadRequest(entry.request,
                    "{}rank {} sent {} element(s), but its part of the output holds {}. Pass the "
                    "output sizes that the other ranks send.",
                    totals, sender, sent_bytes / element, held)
      .WithReason(ErrorReason::kShapeMismatch, RankSet::Of(sender));
}

Status CheckOutputParts(const TensorEntry& entry, std::span<const std::uint64_t> sent_bytes,
                        const RankMap& global_ranks) {
  const auto& parts = entry.output_parts;
  std::size_t wrong = 0;
  while (wrong < parts.size() && sent_bytes[wrong] == parts[wrong].size()) ++wrong;
  if (wrong == parts.size()) return Status::Ok();

  const std::size_t element = SizeOf(entry.request.params.dtype);
  std::size_t sent = 0;
  std::size_t held = 0;
  for (std::size_t rank = 0; rank < parts.size(); ++rank) {
    sent += sent_bytes[rank] / element;
    held += parts[rank].size() / element;
  }
  const std::string totals =
      sent == held ? ""
                   : fmt::format("received {} elements, but the outputs hold {}: ", sent, held);
  return OutputPartError(entry, static_cast<int>(wrong), sent_bytes[wrong], global_ranks, totals);
}

}  // namespace hora
