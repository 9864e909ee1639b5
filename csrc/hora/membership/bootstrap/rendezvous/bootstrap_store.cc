#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"

#include <optional>

#include "hora/membership/bootstrap/bootstrap.h"
#include "hora/membership/bootstrap/json_object.h"

namespace hora::bootstrap {

std::string RankRecord::ToJson() const {
  JsonObject json;
  json.Set("rank", rank).Set("local_rank", local_rank).Set("local_size", local_size);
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
      json->Read("version", record.version) && record.local_size >= 0 &&
      record.local_size <= kMaxSize) {
    return record;
  }
  return Fail(
      Status(StatusCode::kInvalidArgument,
             "invalid rendezvous data from another rank: use one hora version on all ranks"));
}

}  // namespace hora::bootstrap
