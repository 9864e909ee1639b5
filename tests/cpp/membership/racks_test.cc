#include "hora/membership/racks.h"

#include <gtest/gtest.h>

#include <map>

namespace hora {
namespace {

std::string LabelOrError(const std::string& host, std::map<std::string, std::string> variables) {
  const auto label = RackLabelOf(host, [&](const char* name) { return variables[name]; });
  return label ? *label : label.error().message();
}

TEST(Racks, AreNumberedInTheOrderOfTheirLabels) {
  EXPECT_EQ(Racks::FromLabels({"b", "a", "", "b"}).Of({0, 1, 2, 3}), (std::vector{2, 1, 0, 2}));
  EXPECT_TRUE(Racks::FromLabels({"", ""}).by_host.empty());
  const Racks one = Racks::FromLabels({"a", "a"});
  EXPECT_EQ(one.by_host.size(), 2u);
  EXPECT_TRUE(one.Of({0, 1}).empty());
}

TEST(Racks, LabelComesFromTheListTheVariableOrSlurm) {
  std::map<std::string, std::string> variables{{"SLURM_TOPOLOGY_ADDR", "n1.example.org"},
                                               {"SLURM_TOPOLOGY_ADDR_PATTERN", "node"}};
  EXPECT_EQ(LabelOrError("n1", variables), "");
  variables = {{"SLURM_TOPOLOGY_ADDR", "s0.s2.n1.example.org"},
               {"SLURM_TOPOLOGY_ADDR_PATTERN", "switch.switch.node"}};
  EXPECT_EQ(LabelOrError("n1", variables), "s0.s2");
  variables["HORA_RACK"] = " zone-a\r";
  EXPECT_EQ(LabelOrError("n1", variables), "zone-a");
  variables["HORA_RACKS"] = "n10, n2 / N1,n3\n";
  EXPECT_EQ(LabelOrError("n1.example.org", variables), "rack 002");
  EXPECT_EQ(LabelOrError("n10", variables), "rack 001");
  EXPECT_EQ(LabelOrError("n1", {{"HORA_RACKS", "none"}}), "none");
}

TEST(Racks, NoticeNamesMeasuredRacksAndMissingLabels) {
  const std::vector<std::string> hosts = {"h1", "h2", "h3", "h4"};
  const Racks measured{.by_host = {0, 1, 0, 1}, .names = {}};
  EXPECT_TRUE(measured.Notice(hosts).ends_with(" HORA_RACKS=h1,h3/h2,h4"));
  EXPECT_TRUE(Racks::FromLabels({"a", "", "a", "b"})
                  .Notice(hosts)
                  .starts_with("1 of 4 hosts have no rack label, such as h2,"));
  EXPECT_EQ(Racks::FromLabels({"a", "b", "a", "b"}).Notice(hosts), "");
  EXPECT_EQ(Racks::FromLabels({"", "", "", ""}).Notice(hosts), "");
}

TEST(Racks, InvalidSettingsAreErrors) {
  EXPECT_TRUE(LabelOrError("h3", {{"HORA_RACKS", "h1/h2"}})
                  .starts_with("HORA_RACKS (--racks) does not list the host h3."));
  EXPECT_TRUE(LabelOrError("h1", {{"HORA_RACKS", "h1/h1"}})
                  .starts_with("HORA_RACKS (--racks) repeats the host h1."));
  EXPECT_EQ(LabelOrError("h1", {{"HORA_RACK", std::string(129, 'x')}}),
            "HORA_RACK has 129 bytes; the limit is 128");
}

}  // namespace
}  // namespace hora
