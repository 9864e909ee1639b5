// Formats operation names and ranks for error messages, consistently and with bounded length.
#pragma once

#include <string>
#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/tensor/op_kind.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/request.h"

namespace hora {

// The prefix of names that CallSequence generates. Quoted and OpText return such a name unchanged,
// and CallSequence::Describe replaces it.
inline constexpr std::string_view kCallNamePrefix = "<call ";

std::string Shortened(std::string_view text, std::size_t max_bytes);  // appends "…" if cut
std::string Quoted(std::string_view name);                            // 'grad.w'
std::string OpText(const Request& request);                           // allreduce 'grad.w'
std::string OpText(OpKind kind, std::string_view name, std::string_view call);  // see OpParams
std::string RanksText(const RankSet& ranks);  // rank 1; ranks 0, 2-3

// These functions translate group ranks to global ranks, and leave out-of-range ranks unchanged.
std::string RanksText(const RankSet& group_ranks, const RankMap& global_ranks);
int ToGlobalRank(int group_rank, const RankMap& global_ranks);

// Returns kInvalidArgument with the message after OpText(request).
template <class... Args>
Status BadRequest(const Request& request, fmt::format_string<Args...> format, Args&&... args) {
  const std::string fault = fmt::format(format, std::forward<Args>(args)...);
  return Error(StatusCode::kInvalidArgument, "{}: {}", OpText(request), fault);
}

// Prefixes an error with "process set N: ", unless N is the global set (0).
Status InProcessSet(int process_set, Status status);

}  // namespace hora
