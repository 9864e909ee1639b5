// Also tests link_speed.cc and nccl_network.cc, on the files of imaginary hosts.
#include "hora/engine/resources/network_assessment.h"

#include <gtest/gtest.h>

#include <set>

#include "collectives/fake_host.h"
#include "hora/base/format.h"

namespace hora {
namespace {

// The host has one rank with many cores, and a card with 1 Gbit/s, eth0, which hora uses.
class NetworkAssessmentTest : public ::testing::Test {
 protected:
  NetworkAssessmentTest() { AddCard("eth0", 1000); }

  void AddCard(const std::string& name, int mbit, const std::string& driver = "igb") {
    AddInterface(name, "", mbit);
    files_.Write("sys/class/net/" + name + "/device/uevent", "DRIVER=" + driver + "\n");
  }

  void AddInterface(const std::string& name, const std::string& type, int mbit,
                    const std::vector<std::string>& lower = {}) {
    const std::string folder = "sys/class/net/" + name;
    files_.Write(folder + "/speed", fmt::format("{}\n", mbit));
    files_.Write(folder + "/uevent", type.empty() ? "" : "DEVTYPE=" + type + "\n");
    for (const std::string& each : lower) {
      std::filesystem::create_directory_symlink("../" + each,
                                                files_.root / folder / ("lower_" + each));
    }
  }

  void AddRdmaDevice() {
    files_.Write("sys/class/infiniband/mlx5_0/ports/1/state", "1: DOWN\n");
    files_.Write("sys/class/infiniband/mlx5_0/ports/2/state", "4: ACTIVE\n");
    files_.Write("dev/infiniband/uverbs0");
    libraries_.insert("libibverbs.so.1");
  }

  void Use(const std::vector<std::string>& names) { own_ = interfaces_ = names; }

  // Returns "staged", "tcp" or "other", and the reason.
  std::string Assess() const {
    const NetworkAssessment found =
        AssessNetwork({.backend = backend_,
                       .own_interfaces = own_,
                       .interfaces = interfaces_,
                       .local_ranks = local_ranks_,
                       .cores = cores_,
                       .nccl = {files_.variables(), files_.root, [this](const char* library) {
                                  return libraries_.contains(library);
                                }}});
    const char* const network = found.nccl_uses_tcp ? "tcp: " : "other: ";
    return (found.favors_staging ? "staged: " : network) + found.reason;
  }

  bool Stages() const { return Assess().starts_with("staged"); }

  FakeHost files_;
  std::set<std::string> libraries_;
  std::string backend_ = "tcp";
  std::vector<std::string> own_ = {"eth0"}, interfaces_ = {"lo", "eth0"};
  int local_ranks_ = 1, cores_ = 64;
};

TEST_F(NetworkAssessmentTest, StagesOnOrdinaryEthernet) {
  EXPECT_EQ(Assess(), "staged: NCCL would use TCP on eth0 with 1 Gbit/s per rank");
  files_.environment = {{"NCCL_SOCKET_IFNAME", "=eth0"}, {"NCCL_IB_DISABLE", "1"}};
  EXPECT_TRUE(Stages());
}

TEST_F(NetworkAssessmentTest, KeepsNcclIfTheUserHasChosenABackend) {
  backend_ = "gloo";
  EXPECT_EQ(Assess(), "tcp: HORA_BACKEND=gloo is set");
  backend_ = "mpi";
  EXPECT_EQ(Assess(), "other: HORA_BACKEND=mpi is set");
  backend_ = "tcp";
  files_.Write("etc/nccl.conf", "NCCL_NET=IB\n");
  EXPECT_EQ(Assess(), "other: NCCL_NET=IB is set");
  files_.environment["NCCL_NET"] = "socket";
  EXPECT_EQ(Assess(), "tcp: NCCL_NET=socket is set");
}

TEST_F(NetworkAssessmentTest, KeepsNcclWithAPlugin) {
  libraries_ = {"libnccl-net.so"};
  EXPECT_EQ(Assess(), "other: NCCL has the plugin libnccl-net.so");
  files_.environment["NCCL_NET_PLUGIN"] = "ofi";
  EXPECT_EQ(Assess(), "other: NCCL has the plugin NCCL_NET_PLUGIN=ofi");
  files_.environment["NCCL_NET_PLUGIN"] = "None";
  EXPECT_TRUE(Stages());
  libraries_.insert("libnccl-env.so");
  EXPECT_EQ(Assess(), "other: NCCL has the plugin libnccl-env.so");
}

TEST_F(NetworkAssessmentTest, KeepsNcclWithRdmaUnlessThatIsDisabled) {
  AddRdmaDevice();
  EXPECT_EQ(Assess(), "other: NCCL has the RDMA device mlx5_0");
  files_.Write("etc/nccl.conf", "NCCL_IB_DISABLE=1\n");
  EXPECT_TRUE(Stages());
  for (const char* value : {"0", "yes", ""}) {
    files_.environment["NCCL_IB_DISABLE"] = value;
    EXPECT_FALSE(Stages()) << value;
  }
}

TEST_F(NetworkAssessmentTest, RdmaNeedsAnActiveListedPortItsLibraryAndItsDeviceFile) {
  AddRdmaDevice();
  for (const char* list : {"mlx5", "=mlx5_0", "mlx4,mlx5_0:2", "^mlx5_0:1", "^=mlx5"}) {
    files_.environment["NCCL_IB_HCA"] = list;
    EXPECT_FALSE(Stages()) << list;
  }
  for (const char* list : {"mlx4", "=mlx5", "mlx5_0:1", "^mlx5"}) {
    files_.environment["NCCL_IB_HCA"] = list;
    EXPECT_TRUE(Stages()) << list;
  }
  files_.environment.clear();
  libraries_.clear();
  EXPECT_TRUE(Stages());
  AddRdmaDevice();
  std::filesystem::remove_all(files_.root / "dev");
  EXPECT_TRUE(Stages());
}

TEST_F(NetworkAssessmentTest, KeepsNcclWithNvlinkBetweenHosts) {
  files_.Write("dev/nvidia-caps-imex-channels/channel0");
  EXPECT_EQ(Assess(), "other: NCCL may use NVLink between the hosts");
  files_.environment["NCCL_MNNVL_ENABLE"] = "0";
  EXPECT_TRUE(Stages());
}

TEST_F(NetworkAssessmentTest, KeepsNcclIfItWouldUseAnotherInterface) {
  AddCard("usb0", 100);
  AddInterface("br-1", "bridge", 10000);
  interfaces_ = {"lo", "eth0", "usb0", "br-1"};
  EXPECT_TRUE(Stages());
  files_.environment["NCCL_SOCKET_IFNAME"] = "^eth,lo";
  EXPECT_EQ(Assess(), "tcp: hora uses eth0, but NCCL would use usb0, br-1");
  files_.environment["NCCL_SOCKET_IFNAME"] = "=eth";
  EXPECT_EQ(Assess(), "tcp: hora uses eth0, but NCCL would use no interface");

  files_.environment.clear();
  AddCard("eth1", 1000);
  interfaces_.emplace_back("eth1");
  EXPECT_EQ(Assess(), "tcp: hora uses eth0, but NCCL would use eth1");
  own_.emplace_back("eth1");
  EXPECT_EQ(Assess(), "staged: NCCL would use TCP on eth0+eth1 with 2 Gbit/s per rank");
  interfaces_.emplace_back("ib0");  // NCCL then ignores all others
  EXPECT_EQ(Assess(), "tcp: hora uses eth0+eth1, but NCCL would use ib0");
}

TEST_F(NetworkAssessmentTest, KeepsNcclOnVirtualInterfaces) {
  AddInterface("veth", "", 1000);
  AddCard("virtio", 1000, "virtio_net");
  AddCard("function", 1000, "mlx5_core");
  files_.Write("sys/class/net/function/device/physfn");
  AddInterface("macvlan", "", 1000, {"eth0"});
  AddInterface("bond", "bond", 2000, {"eth0", "virtio"});
  AddInterface("bridge", "bridge", 1000, {"veth"});
  AddInterface("vlan", "vlan", 1000, {"veth"});
  for (const std::string name :
       {"lo", "veth", "virtio", "function", "macvlan", "bond", "bridge", "vlan"}) {
    Use({name});
    EXPECT_EQ(Assess(), "tcp: " + name + " is a virtual interface");
  }
}

TEST_F(NetworkAssessmentTest, KeepsNcclInAVirtualMachine) {
  files_.Write("proc/cpuinfo", "processor\t: 0\nflags\t\t: fpu avx2\n");
  EXPECT_TRUE(Stages());
  files_.Write("proc/cpuinfo", "processor\t: 0\nflags\t\t: fpu hypervisor\n");
  EXPECT_EQ(Assess(), "tcp: eth0 is a virtual interface");
}

TEST_F(NetworkAssessmentTest, KeepsNcclWithoutAReportedSpeed) {
  AddCard("eth0", -1);
  EXPECT_EQ(Assess(), "tcp: eth0 reports no speed");
  own_.clear();
  EXPECT_EQ(Assess(), "tcp: hora's interface is unknown");
}

TEST_F(NetworkAssessmentTest, StagesOnBondsBridgesAndVlansOfPhysicalCards) {
  AddCard("eth1", 1000);
  AddInterface("tap", "", 10000);
  AddInterface("bond", "bond", 2000, {"eth0", "eth1"});
  AddInterface("vlan", "vlan", 2000, {"bond"});
  AddInterface("bridge", "bridge", 10000, {"tap", "vlan"});
  for (const std::string name : {"bond", "vlan", "bridge"}) {
    Use({name});
    EXPECT_EQ(Assess(), "staged: NCCL would use TCP on " + name + " with 2 Gbit/s per rank");
  }
}

TEST_F(NetworkAssessmentTest, LimitsTheSpeedPerRank) {
  local_ranks_ = 4;
  AddCard("eth0", 4 * kMaxStagingMbitPerRank);
  EXPECT_TRUE(Stages());
  AddCard("eth0", 4 * kMaxStagingMbitPerRank + 1);
  EXPECT_TRUE(Assess().starts_with("tcp: staging fills at most ")) << Assess();
}

TEST_F(NetworkAssessmentTest, NeedsCoresInProportionToTheSpeed) {
  cores_ = 1;
  EXPECT_EQ(Assess(),
            "tcp: staging needs 2 cores per rank for eth0 with 1 Gbit/s per rank, and has 1");
  cores_ = 2;
  EXPECT_TRUE(Stages());
  AddCard("eth0", 10000);
  cores_ = kStagingCoresPerRankAt10Gbit - 1;
  EXPECT_FALSE(Stages());
  ++cores_;
  EXPECT_TRUE(Stages());
}

TEST(HostNetwork, FindsTheInterfaceOfAnAddress) {
  HostNetwork host;
  host.FindInterfaces({SocketAddress::Parse("127.0.0.1:0").value()});
  EXPECT_EQ(host.own_interfaces, std::vector<std::string>{"lo"});
  EXPECT_EQ(std::ranges::count(host.interfaces, "lo"), 1);
}

}  // namespace
}  // namespace hora
