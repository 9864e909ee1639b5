// The assignment of a job's hosts to racks, which may also be zones or sites.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/result.h"

namespace hora {

// Hosts in one rack are better connected than hosts in different racks. A value type.
struct Racks {
  // Returns the racks of hosts with these labels. Those with an empty label form one rack.
  static Racks FromLabels(const std::vector<std::string>& labels_by_host);

  // Returns the rack of each of `hosts`, or nothing if there is only one rack.
  std::vector<int> Of(const std::vector<int>& hosts) const;

  std::vector<int> by_host;        // empty if no host has a label and nothing was measured
  std::vector<std::string> names;  // by rack; empty if the racks were measured
};

bool AsksForMeasurement(const std::string& list);  // `list` is the value of HORA_RACKS

// Returns true if an entry of `list`, other than `*`, names `host`.
bool IsInRackList(const std::string& host, const std::string& list);

// Returns the label of this host from HORA_RACKS, HORA_RACK or Slurm's topology, or "". `lookup`
// is as EnvironmentVariable. Errors are kInvalidArgument.
Result<std::string> RackLabelOf(
    const std::string& host, const std::function<std::optional<std::string>(const char*)>& lookup);

}  // namespace hora
