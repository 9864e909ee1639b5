// The way of messages between two ranks of a process set, on whatever hosts they are.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <span>
#include <stop_token>
#include <thread>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/collectives/p2p/mailbox.h"
#include "hora/engine/process_set_options.h"
#include "hora/queue/handle.h"

namespace hora {

// Owns the mailbox. Ranks of this host are connected from the start; one of another host is dialled
// by a thread that lives as long as somebody is waited for. Any thread; nothing blocks but Close.
class P2pLane {
 public:
  explicit P2pLane(const ProcessSetOptions& options);

  // The memory stays valid until the handle is done. kInvalidArgument: there is no such rank.
  Status Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
              std::shared_ptr<Handle> handle);
  Status Receive(int from, std::int32_t tag, std::span<std::byte> into,
                 std::shared_ptr<Handle> handle);

  Status Progress() { return mailbox_.Progress(); }
  bool NeedsAttention() const { return mailbox_.NeedsAttention(); }
  void Arm() const { mailbox_.Arm(); }
  bool is_pending() const { return mailbox_.pending() != 0; }
  bool is_sending() const { return mailbox_.unsent() != 0; }

  void Leave(int rank);  // that rank has left the set
  void Close(const Status& cause);

 private:
  Status CheckPeer(int peer) const;
  void EnsureConnecting(int peer);
  void Connect(const std::stop_token& stop);
  void TryToConnect(int peer, Duration timeout);

  const int rank_;
  const int size_;
  const RankMap names_;
  const std::shared_ptr<ProcessSetNetwork> network_;  // null: one host
  const std::function<void()> wake_;
  Mailbox mailbox_;

  std::mutex mutex_;
  std::set<int> pending_peers_;        // to be connected; mutex_, as those below
  std::set<int> closed_peers_;          // the set
  bool is_connecting_ = false;  // the thread runs
  std::jthread connecting_;
};

}  // namespace hora
