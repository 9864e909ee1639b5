#include "hora/membership/racks.h"

#include <algorithm>
#include <cctype>
#include <set>
#include <sstream>
#include <string_view>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr std::size_t kMaxLabelBytes = 128;

std::string Trimmed(const std::string& text) {
  constexpr std::string_view kSpace = " \t\r\n";
  const std::size_t begin = text.find_first_not_of(kSpace);
  if (begin == std::string::npos) return "";
  return text.substr(begin, text.find_last_not_of(kSpace) + 1 - begin);
}

// A name without a domain matches the host in any domain.
bool NamesHost(std::string name, std::string host) {
  for (std::string* text : {&name, &host}) {
    for (char& each : *text)
      each = static_cast<char>(std::tolower(static_cast<unsigned char>(each)));
  }
  return name == host || host.starts_with(name + '.') || name.starts_with(host + '.');
}

// The label of each entry of HORA_RACKS that applies to a host. Labels sort in the list's order.
struct MatchingLabels {
  std::vector<std::string> by_name;
  std::vector<std::string> by_wildcard;
};

MatchingLabels FindLabels(const std::string& list, const std::string& host) {
  MatchingLabels found;
  std::istringstream racks(list);
  int number = 0;
  for (std::string rack; std::getline(racks, rack, '/');) {
    std::istringstream names(rack);
    const std::string label = fmt::format("rack {:03}", ++number);
    for (std::string name; std::getline(names, name, ',');) {
      if (NamesHost(Trimmed(name), host)) found.by_name.push_back(label);
      if (Trimmed(name) == "*") found.by_wildcard.push_back(label);
    }
  }
  return found;
}

// `*` stands for all hosts that the list does not name.
Result<std::string> LabelInList(const std::string& list, const std::string& host) {
  if (list == "none") return list;
  const MatchingLabels found = FindLabels(list, host);
  const auto& labels = found.by_name.empty() ? found.by_wildcard : found.by_name;
  if (labels.size() == 1) return labels.front();
  return Fail(Error(StatusCode::kInvalidArgument,
                    "HORA_RACKS (--racks) {} the host {}. Give `none`, `measure`, or each host's "
                    "own name (see `hostname`) once, with `,` within a rack, `/` between racks and "
                    "`*` for all other hosts, as in h1,h3/h2,h4/*",
                    labels.empty() ? "does not list" : "repeats", host));
}

}  // namespace

// Sorted labels keep the racks below one switch together, as in spine1.leaf2.
Racks Racks::FromLabels(const std::vector<std::string>& labels_by_host) {
  const std::set<std::string> labels(labels_by_host.begin(), labels_by_host.end());
  if (labels == std::set<std::string>{""}) return {};
  Racks racks{.by_host = {}, .names = {labels.begin(), labels.end()}};
  for (const std::string& label : labels_by_host) {
    racks.by_host.push_back(
        static_cast<int>(std::ranges::lower_bound(racks.names, label) - racks.names.begin()));
  }
  return racks;
}

std::vector<int> Racks::Of(const std::vector<int>& hosts) const {
  std::vector<int> racks;
  if (by_host.empty() || names.size() == 1) return racks;
  for (const int host : hosts) racks.push_back(by_host[static_cast<std::size_t>(host)]);
  return racks;
}

bool AsksForMeasurement(const std::string& list) { return Trimmed(list) == "measure"; }

bool IsInRackList(const std::string& host, const std::string& list) {
  return !FindLabels(list, host).by_name.empty();
}

Result<std::string> RackLabelOf(
    const std::string& host, const std::function<std::optional<std::string>(const char*)>& lookup) {
  const auto variable = [&](const char* name) { return lookup(name).value_or(""); };
  if (const std::string list = Trimmed(variable("HORA_RACKS")); !list.empty()) {
    return AsksForMeasurement(list) ? std::string() : LabelInList(list, host);
  }
  std::string label = Trimmed(variable("HORA_RACK"));
  if (label.size() > kMaxLabelBytes) {
    return Fail(Error(StatusCode::kInvalidArgument, "HORA_RACK has {} bytes; the limit is {}",
                      label.size(), kMaxLabelBytes));
  }
  if (!label.empty()) return label;
  // Slurm gives one component per word of the pattern, and the last one is the node.
  const std::string address = variable("SLURM_TOPOLOGY_ADDR");
  const auto switches = std::ranges::count(variable("SLURM_TOPOLOGY_ADDR_PATTERN"), '.');
  std::istringstream components(address);
  std::string component;
  for (int i = 0; i < switches && std::getline(components, component, '.'); ++i) {
    label += (label.empty() ? "" : ".") + component;
  }
  return label.substr(0, kMaxLabelBytes);
}

}  // namespace hora
