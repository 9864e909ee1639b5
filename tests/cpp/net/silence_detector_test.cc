#include "hora/net/transport/silence_detector.h"

#include <gtest/gtest.h>

#include <vector>

namespace hora {
namespace silence_detector_test {

using std::chrono::hours;
using std::chrono::seconds;
using Event = SilenceDetector::Event;
using Events = std::vector<Event>;

class Observer {
 public:
  explicit Observer(const SilenceLimits& limits) : limits_(limits), detector_(limits, clock_) {}

  Event TickAfter(Duration delay, bool has_responded) {
    clock_.Advance(delay);
    return detector_.Tick(has_responded);
  }
  Event Respond() { return TickAfter(limits_.period(), /*has_responded=*/true); }
  // Returns the events of a silence of `duration`.
  Events Silence(Duration duration) {
    Events events;
    for (; duration > Duration::zero(); duration -= limits_.period()) {
      const Event event = TickAfter(limits_.period(), /*has_responded=*/false);
      if (event != Event::kNone) events.push_back(event);
    }
    return events;
  }

 private:
  const SilenceLimits limits_;
  ManualClock clock_;
  SilenceDetector detector_;
};

TEST(SilenceDetector, WarnsOncePerSilenceAndNeverFailsByDefault) {
  Observer observer({});
  for (int outage = 0; outage < 2; ++outage) {
    EXPECT_EQ(observer.Respond(), Event::kNone);
    EXPECT_EQ(observer.Silence(seconds(2)), Events{});
    EXPECT_EQ(observer.Silence(hours(1)), Events{Event::kSilent});
    EXPECT_EQ(observer.Respond(), Event::kRecovered);
  }
}

TEST(SilenceDetector, FailsAfterAnUninterruptedSilenceOfTheTimeout) {
  Observer observer({.timeout = seconds(15)});
  observer.Respond();
  EXPECT_EQ(observer.Silence(seconds(14)), Events{Event::kSilent});
  observer.Respond();
  EXPECT_EQ(observer.Silence(seconds(15)), (Events{Event::kSilent, Event::kTimedOut}));
}

TEST(SilenceDetector, IgnoresTheTimeDuringWhichTheObserverWasStopped) {
  Observer observer({.timeout = seconds(1)});
  observer.Respond();
  EXPECT_EQ(observer.TickAfter(hours(1), /*has_responded=*/false), Event::kNone);
  EXPECT_EQ(observer.Silence(std::chrono::milliseconds(750)), Events{Event::kTimedOut});
}

TEST(SilenceDetector, StartingPeerGetsTheStartTimeout) {
  Observer observer({.timeout = seconds(3), .start_timeout = seconds(30)});
  EXPECT_EQ(observer.Silence(seconds(30)), Events{Event::kSilent});
  EXPECT_EQ(observer.Respond(), Event::kRecovered);
  EXPECT_EQ(observer.Silence(seconds(3)), Events{Event::kTimedOut});
}

}  // namespace silence_detector_test
}  // namespace hora
