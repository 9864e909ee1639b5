#include "hora/engine/control_collectives.h"

#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"
#include "hora/wire/limits.h"

namespace hora {

Status SubmitAndWait(ProcessSet& set, TensorEntry entry, const std::shared_ptr<Handle>& handle,
                     Duration timeout) {
  entry.handle = handle;
  Status status = set.Submit(std::move(entry), /*will_wait=*/true);
  if (!status.ok()) return status;
  // The stall detector normally fires first. The entry's memory is in use until the handle is done.
  const TimePoint deadline = Now() + 2 * timeout;
  const int rank = set.global_ranks().Of(set.rank());
  while (!handle->done()) {
    if (set.Wait(*handle, NextCancellationCheck(deadline)) == WakeReason::kWoken) break;
    if (!CheckCancelled().ok()) {
      // The other ranks would wait in the caller's next collective.
      set.Abort(rank, Error(StatusCode::kPeerFailed, "rank {} was interrupted in '{}'", rank,
                            handle->name())
                          .WithReason(ErrorReason::kPeerExited, RankSet::Of(rank)));
    } else if (Now() >= deadline) {
      set.Abort(rank, Error(StatusCode::kStalled,
                            "rank {} timed out waiting for the other ranks in '{}'. Make the same "
                            "calls in the same order on every rank",
                            rank, handle->name()));
    }
  }
  return handle->status();
}

Result<std::vector<std::string>> AllgatherStrings(ProcessSet& set, const std::string& name,
                                                  std::string_view local, Duration timeout) {
  std::string payload = Shortened(std::string(local), kMaxMessageBytes);
  const auto rows = static_cast<std::int64_t>(payload.size());
  TensorEntry entry;
  entry.request = {.name = name,
                   .params = {.kind = OpKind::kAllgather, .dtype = DType::kUInt8, .shape = {0}},
                   .first_dims = {rows}};
  entry.input = {.data = reinterpret_cast<std::byte*>(payload.data()),
                 .dtype = DType::kUInt8,
                 .device = {},
                 .shape = {rows}};
  const auto handle = std::make_shared<Handle>(name);
  Status status = SubmitAndWait(set, std::move(entry), handle, timeout);
  if (!status.ok()) return Fail(std::move(status));
  const Gathered& gathered = *handle->gathered().front();
  const auto* next = reinterpret_cast<const char*>(gathered.bytes().data());
  std::vector<std::string> texts;
  for (const std::int64_t length : gathered.rows_by_rank()) {
    texts.emplace_back(next, static_cast<std::size_t>(length));
    next += length;
  }
  return texts;
}

Status AllgatherStatus(ProcessSet& set, const std::string& name, const Status& local,
                       Duration timeout) {
  // The payload is one byte for the status code, followed by the message.
  const std::string payload = static_cast<char>(local.code()) + local.message();
  const Result<std::vector<std::string>> all = AllgatherStrings(set, name, payload, timeout);
  if (!all) return all.error();
  for (std::size_t rank = 0; rank < all->size(); ++rank) {
    const auto code = static_cast<StatusCode>((*all)[rank].front());
    if (code == StatusCode::kOk) continue;
    return Error(code, "rank {}: {}", set.global_ranks().Of(static_cast<int>(rank)),
                 (*all)[rank].substr(1));
  }
  return Status::Ok();
}

}  // namespace hora
