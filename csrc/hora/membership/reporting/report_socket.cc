#include "hora/membership/reporting/report_socket.h"

#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <span>
#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/local/rendezvous_message.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr Duration kReportClientTimeout = std::chrono::seconds(30);

bool IsProcessStopped(int pid) {
  const std::string stat = bootstrap::ReadProcFile(fmt::format("/proc/{}/stat", pid)).value_or("");
  const std::size_t name_end = stat.rfind(')');  // the format is "PID (NAME) STATE ..."
  if (name_end == std::string_view::npos) return false;
  return stat.substr(name_end).starts_with(") T") || stat.substr(name_end).starts_with(") t");
}

// Appends the available bytes, but stops beyond `limit`. Returns false at the end of the stream.
bool ReceiveAvailable(int fd, std::vector<std::byte>& bytes, std::size_t limit) {
  std::array<std::byte, 16u << 10> buffer;
  while (bytes.size() <= limit) {
    const Result<std::size_t> count = ReceiveSome(fd, buffer);
    if (!count) return false;
    if (*count == 0) return true;
    bytes.insert(bytes.end(), buffer.data(), buffer.data() + *count);
  }
  return false;
}

}  // namespace

std::string ReportSocketName(std::uint32_t job, int size, int global_rank, int pid) {
  return fmt::format("hora-status.{}.{:08x}.{}.{}.{}", geteuid(), job, size, global_rank, pid);
}

Result<UniqueFd> ListenForReportRequests(const std::string& name) {
  UniqueFd listener = OpenAbstractSocket(name, bind);
  if (listener.valid() && listen(listener.get(), SOMAXCONN) == 0) return listener;
  return Fail(Error(StatusCode::kResource, "cannot listen on the Unix socket @{}: {}", name,
                    std::strerror(errno)));
}

ReportCall::ReportCall(const std::string& name, const ReportRequest& request)
    : socket_(OpenAbstractSocket(name, connect)) {
  if (!socket_.valid()) {
    if (errno == ECONNREFUSED) state_ = ReportState::kExited;
    return;
  }
  const PeerIdentity peer = IdentityOf(socket_.get());
  if (!peer.same_user || IsProcessStopped(peer.pid)) {
    Finish(peer.same_user ? ReportState::kStopped : ReportState::kUnresponsive);
    return;
  }
  // A request fits into the socket's buffer. After a failure, Advance finds no reply.
  [[maybe_unused]] const Result<std::size_t> sent = SendSome(socket_.get(), Encode(request));
  shutdown(socket_.get(), SHUT_WR);
}

void ReportCall::Advance() {
  if (is_done() || ReceiveAvailable(socket_.get(), received_, SIZE_MAX)) return;
  if (has_other_version()) return Finish(ReportState::kUnresponsive);
  Result<ReportReply> reply =
      DecodeReportReply(std::span(received_).subspan(is_accepted() ? 1 : 0));
  if (reply) reports_ = std::move(reply->reports);
  Finish(reply ? ReportState::kOk : ReportState::kExited);
}

void ReportCall::Finish(ReportState state) {
  state_ = state;
  socket_ = UniqueFd();
}

ReportConnection::ReportConnection(UniqueFd accepted)
    : socket_(std::move(accepted)), deadline_(Now() + kReportClientTimeout) {
  const std::span<const std::byte> version(&kReportProtocolVersion, 1);
  if (!IdentityOf(socket_.get()).same_user || !SendSome(socket_.get(), version)) Close();
}

std::optional<ReportRequest> ReportConnection::Advance() {
  if (is_done() || phase_ == Phase::kWaiting) return std::nullopt;
  if (phase_ == Phase::kWriting) {
    const Result<std::size_t> count = SendSome(socket_.get(), std::span(bytes_).subspan(sent_));
    if (!count || (sent_ += *count) == bytes_.size()) Close();
  } else if (!ReceiveAvailable(socket_.get(), bytes_, kMaxReportRequestBytes)) {
    if (Result<ReportRequest> request = DecodeReportRequest(bytes_)) {
      phase_ = Phase::kWaiting;
      deadline_ = TimePoint::max();
      return std::move(*request);
    }
    Close();
  }
  if (Now() >= deadline_) Close();
  return std::nullopt;
}

void ReportConnection::Reply(std::vector<std::byte> reply) {
  bytes_ = std::move(reply);
  phase_ = Phase::kWriting;
  deadline_ = Now() + kReportClientTimeout;
  Advance();
}

pollfd ReportConnection::poll_entry() const {
  return {.fd = phase_ == Phase::kWaiting ? -1 : socket_.get(),
          .events = static_cast<short>(phase_ == Phase::kReading ? POLLIN : POLLOUT),
          .revents = 0};
}

// Closing alone would not end the stream while a forked child has a copy of the descriptor.
void ReportConnection::Close() {
  if (!is_done()) shutdown(socket_.get(), SHUT_RDWR);
  socket_ = UniqueFd();
}

}  // namespace hora
