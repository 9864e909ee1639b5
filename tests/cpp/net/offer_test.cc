#include "hora/net/socket/offer.h"

#include <cstdlib>
#include <initializer_list>
#include <string>
#include <vector>

#include "gtest/gtest.h"

namespace hora {
namespace {

// No test here opens a connection.
class OfferTest : public testing::Test {
 protected:
  void TearDown() override { unsetenv("HORA_ADVERTISE_ADDRESS"); }
  static void Advertise(const char* text) { setenv("HORA_ADVERTISE_ADDRESS", text, 1); }
  static std::vector<SocketAddress> List(std::initializer_list<const char*> texts) {
    std::vector<SocketAddress> addresses;
    for (const char* const text : texts) addresses.push_back(SocketAddress::Parse(text).value());
    return addresses;
  }
};

TEST_F(OfferTest, StartsWithTheAdvertisedAddressUnlessTheListenerIsOnLoopback) {
  const auto listening = List({"192.0.2.1:7", "[2001:db8::1]:7"});
  EXPECT_EQ(MakeOffer(listening), "192.0.2.1:7,[2001:db8::1]:7");
  Advertise("203.0.113.9");
  EXPECT_EQ(MakeOffer(listening), "203.0.113.9:7,192.0.2.1:7,[2001:db8::1]:7");
  EXPECT_EQ(MakeOffer(List({"127.0.0.1:7"})), "127.0.0.1:7");
  Advertise("[2001:db8::1]");
  EXPECT_EQ(MakeOffer(listening), "[2001:db8::1]:7,192.0.2.1:7");
}

TEST_F(OfferTest, InvalidInputIsRejected) {
  for (const char* const offer : {"", ",", "192.0.2.1", "192.0.2.1:7,,192.0.2.2:7"}) {
    EXPECT_FALSE(ReadOffer(offer)) << offer;
  }
  Advertise("0.0.0.0");
  const auto offer = MakeOffer(List({"192.0.2.1:7"}));
  ASSERT_FALSE(offer);
  EXPECT_TRUE(offer.error().message().starts_with("HORA_ADVERTISE_ADDRESS"));
}

TEST_F(OfferTest, TransportStripesOnlyOverItsSelectedInterfaces) {
  const auto own = List({"192.0.2.1:7", "192.0.2.129:7", "[2001:db8::1]:7"});
  const auto peers = ReadTransportOffers({*MakeTransportOffer(own, 2)}, own);
  ASSERT_TRUE(peers);
  EXPECT_EQ(peers->by_interface[0], List({"192.0.2.1:7", "192.0.2.129:7"}));
  EXPECT_EQ(peers->alternatives[0], own);
}

TEST_F(OfferTest, HostDialsItsOwnListenersLocallyAndSkipsAddressesThatAPeerShares) {
  const OwnAddresses host{.local = List({"172.17.0.2:0"}), .advertised = List({"203.0.113.9:0"})};
  EXPECT_EQ(host.Select(List({"203.0.113.9:7", "172.17.0.2:7"})), List({"172.17.0.2:7"}));
  EXPECT_EQ(host.Select(List({"203.0.113.8:7", "172.17.0.2:7"})), List({"203.0.113.8:7"}));
  const auto sibling = List({"203.0.113.9:7", "172.17.0.3:7"});  // a container on this machine
  EXPECT_EQ(host.Select(sibling), sibling);
  EXPECT_EQ(host.Select(List({"203.0.113.9:7"})), List({"172.17.0.2:7", "203.0.113.9:7"}));
}

}  // namespace
}  // namespace hora
