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

TEST(Racks, StarStandsForAllOtherHosts) {
  EXPECT_EQ(LabelOrError("h3", {{"HORA_RACKS", "h1/h2/*"}}), "rack 003");
  EXPECT_EQ(LabelOrError("h3", {{"HORA_RACKS", "h1, */h2"}}), "rack 001");
  EXPECT_EQ(LabelOrError("h2", {{"HORA_RACKS", "*/h2"}}), "rack 002");
}

TEST(Racks, MeasurementReplacesTheLabels) {
  EXPECT_EQ(LabelOrError("h1", {{"HORA_RACKS", "measure"}, {"HORA_RACK", "east"}}), "");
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
