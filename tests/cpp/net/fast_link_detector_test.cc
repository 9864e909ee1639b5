#include "hora/net/transport/fast_link_detector.h"

#include <gtest/gtest.h>

#include <string_view>

namespace hora {
namespace {

// Runs a detector with samples of 100 bytes and a lead of 3. Each letter is one event:
//   S  the socket takes a whole sample, and three quarters of it are delivered
//   h  the same with half a sample, all of which is delivered
//   Q  the socket takes a whole sample, and less than three quarters are delivered
//   d  everything has been delivered
//   F  the socket takes a few bytes and is full
//   f  the socket is still full
//   .  the burst ends
bool IsFastAfter(std::string_view events) {
  FastLinkDetector detector(/*sample_bytes=*/100, /*required_lead=*/3);
  std::size_t queued = 0;
  for (const char event : events) {
    detector.AddSentBytes(event == 'S' || event == 'Q' ? 100
                          : event == 'h'               ? 50
                          : event == 'F'               ? 10
                                                       : 0);
    queued = event == 'Q' ? queued + 26 : event == 'S' ? 25 : 0;
    if (event == '.') {
      detector.EndBurst();
    } else {
      detector.ContinueBurst(event == 'F' || event == 'f', [&] { return queued; });
    }
  }
  return detector.is_fast();
}

TEST(FastLinkDetector, CountsDeliveredSamplesAgainstFullSockets) {
  const struct {
    std::string_view events;
    bool is_fast;
    const char* rule;
  } cases[] = {
      {"SS", false, "too few samples"},
      {"SSS", true, "enough samples"},
      {"S.S.S", true, "the lead outlasts a burst"},
      {"hhhhhh", true, "the writes of one burst add up"},
      {"h.h.h.h.h.h.", false, "the writes of different bursts do not"},
      {"QQQQQQ", false, "queued bytes do not count"},
      {"SSQd", true, "queued bytes count once they are delivered"},
      {"SSQ.d", false, "but not after their burst"},
      {"SSFS", false, "a full socket costs one sample"},
      {"SSFSS", true, "and only one"},
      {"SSFfffSS", true, "a socket that stays full counts once"},
      {"SSFFSS", false, "a socket that fills again counts again"},
      {"SSSFFFF", true, "a fast link stays fast"},
      {"FFFFSSS", true, "the lead is never negative"},
      {"SShFhhh", false, "the bytes before a full socket do not count"},
      {"SFSFSFSFSF", false, "a slow link that keeps up now and then"},
  };
  for (const auto& [events, is_fast, rule] : cases) {
    EXPECT_EQ(IsFastAfter(events), is_fast) << events << ": " << rule;
  }
}

}  // namespace
}  // namespace hora
