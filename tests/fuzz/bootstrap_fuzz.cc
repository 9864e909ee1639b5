// Fuzzes what a rank decodes before it has a group: horarun's messages, the entries of a bootstrap
// store, the requests to its server, Slurm's lists and the secret file.
#include <optional>
#include <string>
#include <string_view>

#include "fuzz_input.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/launchers/horarun_message.h"
#include "hora/membership/bootstrap/launchers/job_variables.h"
#include "hora/membership/bootstrap/rendezvous/key_value.h"
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"
#include "hora/membership/bootstrap/secrets.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  using namespace hora::bootstrap;
  const std::string_view text(reinterpret_cast<const char*>(data), size);
  if (const auto json = JsonObject::Parse(text)) {
    fuzz::Require(JsonObject::Parse(json->ToString()) == json);
  }
  if (const auto record = RankRecord::FromJson(text)) {
    fuzz::Require(RankRecord::FromJson(record->ToJson()) == record);
  }
  if (const auto job = JobDescription::FromJson(text)) {
    fuzz::Require(JobDescription::FromJson(job->ToJson()) == job);
    fuzz::Require(PlaceRank(0, HostsOfRanks(job->sizes, job->hosts)).size <= kMaxSize);
  }
  if (const auto message = DecodeHorarunMessage(text)) {
    const RankTopology& topology = message->bootstrap.topology;
    fuzz::Require(0 <= topology.rank && topology.rank < topology.size);
  }
  KeyValueTable table;
  for (std::string input(text), output; table.Serve(input, output) && !output.empty();)
    output.clear();
  fuzz::Require(ParseSlurmCounts(text, 100).size() <= 100);
  if (const auto key = ExtractKey(text)) {
    const std::optional<JobKey> again = ExtractKey(KeyToHex(*key));
    fuzz::Require(again && KeyToHex(*again) == KeyToHex(*key));
  }
  return 0;
}
