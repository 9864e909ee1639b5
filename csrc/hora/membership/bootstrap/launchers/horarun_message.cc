#include "hora/membership/bootstrap/launchers/horarun_message.h"

#include <cstddef>

#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {
namespace {

bool ReadRankAndSize(const JsonObject& json, const std::string& prefix, int& rank, int& size) {
  return json.Read(prefix + "rank", rank) && json.Read(prefix + "size", size) && 0 <= rank &&
         rank < size && size <= kMaxSize;
}

bool ReadAssignment(const JsonObject& json, Bootstrap& bootstrap) {
  RankTopology& topology = bootstrap.topology;
  Endpoint& endpoint = bootstrap.endpoint;
  int version = 0;
  std::string hex;
  const std::optional<JobKey> key = json.Read("key", hex) ? KeyFromHex(hex) : std::nullopt;
  if (!key) return false;
  endpoint.credentials.key = *key;
  bootstrap.launcher = "horarun";
  return json.Read("version", version) && version == kHorarunProtocolVersion &&
         ReadRankAndSize(json, "", topology.rank, topology.size) &&
         ReadRankAndSize(json, "local_", topology.local_rank, topology.local_size) &&
         ReadRankAndSize(json, "cross_", topology.cross_rank, topology.cross_size) &&
         json.Read("rendezvous", endpoint.rendezvous) && json.Read("store", endpoint.store) &&
         (endpoint.rendezvous.empty() || endpoint.store.empty()) &&
         json.Read("job_id", endpoint.credentials.job_id) &&
         json.Read("interfaces", bootstrap.interfaces) &&
         json.Read("generation", bootstrap.generation);
}

}  // namespace

std::optional<HorarunMessage> DecodeHorarunMessage(std::string_view packet) {
  using enum HorarunMessage::Type;
  const std::optional<JsonObject> json = JsonObject::Parse(packet);
  std::string name;
  if (!json || !json->Read("type", name)) return std::nullopt;
  HorarunMessage message;
  // Returns whether the packet has this type, and so many other fields.
  const auto is = [&](HorarunMessage::Type type, std::string_view type_name, std::size_t fields) {
    message.type = type;
    return name == type_name && json->size() == fields + 1;
  };
  const auto read_description = [&] { return json->Read("description", message.description); };
  if ((is(kAssignment, "Assignment", 13) && ReadAssignment(*json, message.bootstrap)) ||
      is(kRetryRendezvous, "RetryRendezvous", 0) || is(kReleased, "Released", 0) ||
      (is(kJobFailed, "JobFailed", 1) && read_description()) ||
      (is(kRanksMissing, "RanksMissing", 1) && read_description()) ||
      (is(kTooFewRanks, "TooFewRanks", 2) && json->Read("available", message.available) &&
       json->Read("min_size", message.min_size)) ||
      is(kMembershipChanged, "MembershipChanged", 0) || is(kCommitted, "Committed", 0) ||
      (is(kPeerExited, "PeerExited", 2) && json->Read("rank", message.rank) &&
       read_description())) {
    return message;
  }
  return std::nullopt;
}

}  // namespace hora::bootstrap
