#include "hora/membership/bootstrap/launchers/horarun_launcher.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <limits>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/config.h"
#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/net/socket/io.h"

namespace hora::bootstrap {
namespace {

using MessageType = HorarunMessage::Type;

constexpr std::size_t kMaxPacketBytes = 64 << 10;
// These numbers are equal on all architectures. Older versions of glibc do not define them.
constexpr long kSysPidfdOpen = 434;
constexpr long kSysPidfdGetfd = 438;

std::atomic<int> rank_pid{0};  // the process that has read the socket; detects forked children
std::atomic<HorarunLauncher*> assignment_reader{nullptr};

JsonObject MessageOfType(std::string_view type) { return JsonObject().Set("type", type); }

Status HorarunLost(std::string message) {
  return Status(StatusCode::kPeerFailed, std::move(message), ErrorReason::kUnreachable);
}

Status HorarunUnreachable() {
  return HorarunLost(fmt::format("horarun cannot be reached: {}", std::strerror(errno)));
}

Status ProtocolMismatch() {
  return Error(StatusCode::kInvalidArgument,
               "invalid message from horarun (expected protocol version {}). Install the same "
               "version of hora for horarun and for the ranks",
               kHorarunProtocolVersion);
}

bool IsSocket(int fd) {
  struct stat status {};
  return fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode);
}

// Returns a copy of an ancestor's socket, for wrappers that close inherited descriptors. Returns -1
// if no ancestor with `setting` in its environment has it, or if the kernel denies access.
int DuplicateFromAncestor(int fd, const std::string& setting) {
  for (const Ancestor& ancestor : Ancestors()) {
    const auto variables = ReadProcFile(fmt::format("/proc/{}/environ", ancestor.pid));
    if (!variables) continue;
    if (std::ranges::count(Split(*variables, '\0'), setting) == 0) break;
    const std::string path = fmt::format("/proc/{}/fd/{}", ancestor.pid, fd);
    struct stat status {};
    if (stat(path.c_str(), &status) != 0 || !S_ISSOCK(status.st_mode)) continue;
    const UniqueFd process(static_cast<int>(syscall(kSysPidfdOpen, ancestor.pid, 0)));
    if (process.valid()) return static_cast<int>(syscall(kSysPidfdGetfd, process.get(), fd, 0));
  }
  return -1;
}

// Returns how long an elastic job waits for processes; zero if the job is not elastic.
Duration ElasticTimeout() {
  const char* const text = std::getenv("HORA_ELASTIC_TIMEOUT_SECONDS");
  const std::chrono::duration<double> timeout(text == nullptr ? 0 : std::strtod(text, nullptr));
  if (!(timeout.count() > 0)) return Duration::zero();
  return timeout < kNever ? std::chrono::duration_cast<Duration>(timeout) : kNever;
}

}  // namespace

HorarunLauncher::HorarunLauncher(Environment environment, Duration reply_timeout)
    : environment_(std::move(environment)), reply_timeout_(reply_timeout) {}

HorarunLauncher::~HorarunLauncher() {
  if (Reader() == this) assignment_reader = nullptr;
}

HorarunLauncher* HorarunLauncher::Reader() { return assignment_reader; }

Result<Bootstrap> HorarunLauncher::Connect(Duration timeout) {
  Status status = ReadFirstAssignment();
  if (status.ok() && has_left_) status = JoinNextGeneration(std::max(timeout, ElasticTimeout()));
  if (!status.ok()) return Fail(status);
  return Launcher::Connect(timeout);
}

void HorarunLauncher::OnRendezvousComplete() {
  // If horarun has exited, this process ends too.
  if (!has_joined_) (void)Send(MessageOfType("RendezvousComplete").ToString());
  Launcher::OnRendezvousComplete();
}

void HorarunLauncher::ReportInitFailure(std::string_view cause) {
  if (has_joined_) return;  // the peers wait for horarun, which will report this process
  if (Connect(Duration::zero())) Launcher::ReportInitFailure(cause);
}

Status HorarunLauncher::ReadFirstAssignment() {
  if (bootstrap_) return Status::Ok();
  const Result<Bootstrap> first = FirstBootstrap(Duration::zero());
  return first ? Status::Ok() : first.error();
}

Status HorarunLauncher::PollNotifications() {
  while (true) {
    const Result<std::optional<Received>> received = Receive();
    if (!received) return received.error();
    if (!*received) return Status::Ok();
    RecordNotification((*received)->message);
  }
}

Status HorarunLauncher::CountCommit() {
  if (commits_ == 2) return Status::Ok();
  return Send(MessageOfType(++commits_ == 1 ? "Committed" : "MadeProgress").ToString());
}

// A message is much smaller than the socket buffer.
Status HorarunLauncher::Send(std::string_view packet) const {
  const ssize_t sent = send(socket_, packet.data(), packet.size(), MSG_DONTWAIT | MSG_NOSIGNAL);
  return sent < 0 ? HorarunUnreachable() : Status::Ok();
}

Result<Bootstrap> HorarunLauncher::FirstBootstrap(Duration /*timeout*/) {
  const auto invalid = [&](const std::string& fault) {
    const Names names = {kSocketVariable, kLauncherVariable, "RANK",
                         "WORLD_SIZE",    "LOCAL_RANK",      "LOCAL_WORLD_SIZE"};
    return Fail(Error(StatusCode::kInvalidArgument, "{}; for a single process unset {}", fault,
                      StrJoin(Present(environment_, names))));
  };
  if (!environment_.contains(kSocketVariable)) {
    return invalid(
        "HORA_BOOTSTRAP_FD is not set, although horarun has started this process (HORA_LAUNCHER is "
        "set): pass the variable and its descriptor on");
  }
  const Result<int> fd = ReadInt(environment_, kSocketVariable, 3, std::numeric_limits<int>::max());
  if (!fd) return Fail(fd.error());
  const std::string setting =
      fmt::format("{}={}", kSocketVariable, ValueOf(environment_, kSocketVariable));
  socket_ = IsSocket(*fd) || rank_pid != 0 ? *fd : DuplicateFromAncestor(*fd, setting);
  if (!IsSocket(socket_) || (rank_pid != 0 && rank_pid != getpid())) {
    return invalid(
        fmt::format("{} is not an open socket in process {}: a forked or spawned worker is not a "
                    "rank, and a wrapper must pass descriptors on to the script",
                    setting, getpid()));
  }
  fcntl(socket_, F_SETFD, FD_CLOEXEC);
  Result<std::optional<Received>> first = Receive();
  if (!first) return Fail(first.error());
  if (!*first) {
    return invalid(setting + " was already read: only one process per rank can initialize hora");
  }
  rank_pid = getpid();
  assignment_reader = this;
  if ((*first)->message.type != MessageType::kAssignment) return Fail(ProtocolMismatch());
  Assign(std::move(**first));
  has_left_ = bootstrap_->generation == 0;
  return *bootstrap_;
}

// Keeps the current bootstrap if that generation can still form.
Status HorarunLauncher::JoinNextGeneration(Duration timeout) {
  while (true) {  // reads the replies to a call that was interrupted
    Result<std::optional<Received>> earlier = Receive();
    if (!earlier) return earlier.error();
    if (!*earlier) break;
    const MessageType type = (*earlier)->message.type;
    if (type == MessageType::kAssignment) Assign(std::move(**earlier));
    if (type == MessageType::kCommitted) notifications_.follows_commits = true;
  }
  notifications_.has_membership_changed = false;
  commits_ = 0;
  JsonObject request = MessageOfType("JoinRequest");
  request.Set("generation", bootstrap_->generation).SetBool("joined", has_joined_);
  if (Status status = Send(request.ToString()); !status.ok()) return status;
  Result<Received> reply = WaitForReply(timeout);
  if (!reply) return reply.error();
  const HorarunMessage& message = reply->message;
  const double timeout_s = Seconds(timeout);
  switch (message.type) {
    case MessageType::kRanksMissing:
      return Error(StatusCode::kTimeout,
                   "the ranks did not form a new group within {:g} s: {} neither called init() "
                   "again nor exited",
                   timeout_s, message.description);
    case MessageType::kTooFewRanks:
      return Error(StatusCode::kTimeout, "after {:g} s there are only {} of at least {} ranks",
                   timeout_s, message.available, message.min_size);
    case MessageType::kReleased:
      return Status(StatusCode::kShutDown, "this rank's host was removed from the job");
    case MessageType::kJobFailed:
      return Error(StatusCode::kPeerFailed, "the ranks cannot form a new group: {}",
                   message.description);
    case MessageType::kAssignment:
      notifications_.has_membership_changed = false;  // the waiting processes have joined
      Assign(std::move(*reply));
      break;
    default:
      break;
  }
  has_joined_ = has_left_ = false;
  return Status::Ok();
}

Result<HorarunLauncher::Received> HorarunLauncher::WaitForReply(Duration timeout) {
  RunningDeadline deadline(Now() + timeout);
  bool is_cancelled = false;
  while (true) {
    Result<std::optional<Received>> received = Receive();
    if (!received) return Fail(received.error());
    if (*received) {
      if (!RecordNotification((*received)->message)) return std::move(**received);
    } else if (!deadline.HasPassed()) {
      AwaitSocket(socket_, POLLIN, deadline);
      if (Status status = CheckCancelled(); !status.ok()) return Fail(status);
    } else if (std::exchange(is_cancelled, true)) {
      return Fail(HorarunLost(
          fmt::format("timed out after {:g} s: horarun does not answer", Seconds(reply_timeout_))));
    } else {
      // horarun replies with the reason for the timeout.
      const Status status = Send(MessageOfType("CancelJoin").ToString());
      if (!status.ok()) return Fail(status);
      deadline = RunningDeadline(Now() + reply_timeout_);
    }
  }
}

bool HorarunLauncher::RecordNotification(const HorarunMessage& message) {
  switch (message.type) {
    case MessageType::kPeerExited:
      notifications_.exited_peer = message;
      return true;
    case MessageType::kMembershipChanged:
      notifications_.has_membership_changed = true;
      return true;
    case MessageType::kCommitted:
      notifications_.follows_commits = true;
      return true;
    default:
      return false;
  }
}

void HorarunLauncher::Assign(Received assignment) {
  listener_ = std::move(assignment.listener);
  bootstrap_ = std::move(assignment.message.bootstrap);
  bootstrap_->listen_fd = listener_.get();
  notifications_.exited_peer.reset();
  has_joined_ = false;
}

Result<std::optional<HorarunLauncher::Received>> HorarunLauncher::Receive() const {
  std::string packet(kMaxPacketBytes, '\0');
  iovec buffer{packet.data(), packet.size()};
  alignas(cmsghdr) char control[CMSG_SPACE(sizeof(int))];
  msghdr header{.msg_iov = &buffer, .msg_iovlen = 1, .msg_control = control};
  header.msg_controllen = CMSG_LEN(sizeof(int));  // the kernel discards further descriptors
  const ssize_t bytes = recvmsg(socket_, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
  if (bytes < 0 && errno == EAGAIN) return std::nullopt;
  // The connection is reset if horarun has exited with unread messages.
  if (bytes < 0 && errno != ECONNRESET) return Fail(HorarunUnreachable());
  if (bytes <= 0) {
    return Fail(HorarunLost("connection closed: horarun has exited, so no group can be formed"));
  }
  int fd = -1;
  const cmsghdr* const rights = CMSG_FIRSTHDR(&header);
  if (rights != nullptr && rights->cmsg_type == SCM_RIGHTS) {
    std::memcpy(&fd, CMSG_DATA(rights), sizeof(fd));
  }
  UniqueFd listener(fd);
  packet.resize(static_cast<std::size_t>(bytes));
  std::optional<HorarunMessage> message = DecodeHorarunMessage(packet);
  if (!message) return Fail(ProtocolMismatch());
  return Received{std::move(*message), std::move(listener)};
}

}  // namespace hora::bootstrap
