// Ranks started by horarun, which sends a bootstrap for each generation over a socket.
#pragma once

#include <chrono>
#include <optional>
#include <string_view>

#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/launchers/horarun_message.h"
#include "hora/membership/bootstrap/launchers/launcher.h"

namespace hora::bootstrap {

// A rank's connection to horarun. The rank's end of the socket stays open until the process exits.
//
// The first assignment is in the socket before the rank starts. The next one arrives after a rank
// has left the group and all running ranks have asked to join again. A process that replaces a
// failed rank is assigned generation 0 and must ask for the next generation.
//
// If horarun has exited, every method that uses the socket fails with kPeerFailed and kUnreachable.
class HorarunLauncher final : public Launcher {
 public:
  static constexpr char kSocketVariable[] = "HORA_BOOTSTRAP_FD";
  static constexpr char kLauncherVariable[] = "HORA_LAUNCHER";
  static constexpr Duration kReplyTimeout = std::chrono::seconds(5);

  // What horarun has notified this rank of.
  struct Notifications {
    bool has_membership_changed = false;        // processes wait to join or leave the group
    bool follows_commits = false;               // the job has commits that this rank has not loaded
    std::optional<HorarunMessage> exited_peer;  // a rank of the current generation
  };

  explicit HorarunLauncher(Environment environment, Duration reply_timeout = kReplyTimeout);
  ~HorarunLauncher() override;

  // Returns the launcher that has read the first assignment, or null. No other one can connect.
  static HorarunLauncher* Reader();

  // Returns the current bootstrap or, if this rank has left its group, waits for the next. Fails
  // with kTimeout if ranks neither rejoin nor exit, with kPeerFailed if the job ends, and with
  // kShutDown if it continues without this process.
  Result<Bootstrap> Connect(Duration timeout) override;
  // Notifies horarun that no peer waits for this rank any longer.
  void OnRendezvousComplete() override;
  void ReportInitFailure(std::string_view cause) override;

  // Reads the first assignment unless this rank has one. Never blocks.
  Status ReadFirstAssignment();
  // Reads the notifications that have arrived. Never blocks.
  Status PollNotifications();
  Notifications& notifications() { return notifications_; }
  // Counts a commit. Reports only the first two commits of a generation.
  Status CountCommit();
  // Sends an encoded message. Thread-safe once this rank has an assignment.
  Status Send(std::string_view packet) const;

 private:
  struct Received {
    HorarunMessage message;
    UniqueFd listener;
  };

  Result<Bootstrap> FirstBootstrap(Duration timeout) override;
  Status JoinNextGeneration(Duration timeout);
  Result<Received> WaitForReply(Duration timeout);
  // Records a notification. Returns false if `message` is a reply instead.
  bool RecordNotification(const HorarunMessage& message);
  void Assign(Received assignment);
  // Returns the next message, or nullopt if none has arrived.
  Result<std::optional<Received>> Receive() const;

  const Environment environment_;
  const Duration reply_timeout_;
  int socket_ = -1;
  UniqueFd listener_;
  Notifications notifications_;
  int commits_ = 0;  // in the current generation
};

}  // namespace hora::bootstrap
