#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

#include <optional>
#include <thread>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/membership/bootstrap/json_object.h"

namespace hora::bootstrap {

std::string RankRecord::ToJson() const {
  JsonObject json;
  json.Set("rank", rank)
      .Set("size", size)
      .Set("local_rank", local_rank)
      .Set("local_size", local_size);
  json.Set("host", host).Set("host_name", host_name).Set("address", address);
  return json.Set("key_check", key_check).Set("user", user).Set("version", version).ToString();
}

Result<RankRecord> RankRecord::FromJson(std::string_view text) {
  const std::optional<JsonObject> json = JsonObject::Parse(text);
  RankRecord record;
  if (json && json->Read("rank", record.rank) && json->Read("local_rank", record.local_rank) &&
      json->Read("local_size", record.local_size) && json->Read("host", record.host) &&
      json->Read("host_name", record.host_name) && json->Read("address", record.address) &&
      json->Read("key_check", record.key_check) && json->Read("user", record.user) &&
      json->Read("version", record.version)) {
    json->Read("size", record.size);  // earlier versions omit it
    return record;
  }
  return Fail(
      Status(StatusCode::kInvalidArgument,
             "invalid rendezvous data from another rank: use one hora version on all ranks"));
}

std::string DescribeMissingRanks(const std::set<int>& arrived, int size) {
  constexpr std::size_t kMaxListed = 32;
  std::vector<int> missing;
  for (int rank = 0; rank < size && missing.size() < kMaxListed; ++rank) {
    if (!arrived.contains(rank)) missing.push_back(rank);
  }
  const auto unlisted = size - std::ssize(arrived) - std::ssize(missing);
  return fmt::format("only {} of {} ranks have arrived; missing ranks: [{}]{}", arrived.size(),
                     size, StrJoin(missing),
                     unlisted > 0 ? fmt::format(" and {} more", unlisted) : "");
}

Status SleepUnlessCancelled(Duration duration) {
  for (const TimePoint end = Now() + duration; Now() < end;) {
    std::this_thread::sleep_until(NextCancellationCheck(end));
    if (Status status = CheckCancelled(); !status.ok()) return status;
  }
  return Status::Ok();
}

}  // namespace hora::bootstrap
