#include "hora/net/socket/congestion_control.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <array>
#include <utility>

#include "hora/base/environment.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kLongPath = std::chrono::milliseconds(2);
constexpr std::uint32_t kUnlimitedSlowStart = 0x7fffffff;

std::string AlgorithmOf(int fd) {
  std::array<char, 17> name{};
  socklen_t bytes = name.size() - 1;
  return getsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), &bytes) == 0 ? name.data() : "";
}

// If the administrator forbids the algorithm, the socket keeps its own.
void SetAlgorithm(int fd, const std::string& name) {
  setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), static_cast<socklen_t>(name.size()));
}

bool HasMetCongestion(int fd) {
  tcp_info info{};
  socklen_t bytes = sizeof(info);
  return getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &bytes) != 0 ||
         info.tcpi_snd_ssthresh < kUnlimitedSlowStart;
}

}  // namespace

void CongestionControl::Update(int fd) {
  static const bool kIsDisabled = EnvironmentVariable("HORA_CONGESTION_CONTROL") == "system";
  if (kIsDisabled) return;
  if (system_.empty()) system_ = AlgorithmOf(fd);
  const bool is_long = MinRoundTrip(fd) >= kLongPath;
  const bool replaces = is_long ? system_ == "cubic" && !HasMetCongestion(fd) : system_ == "bbr";
  if (std::exchange(is_replaced_, replaces) != replaces)
    SetAlgorithm(fd, replaces ? "reno" : system_);
}

}  // namespace hora
