// The thread of a parameter server: who is connected, what they wait for, and snapshots.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/net/acceptor.h"
#include "hora/net/network_thread.h"
#include "hora/parameter_server/server.h"
#include "hora/parameter_server/snapshot.h"
#include "hora/parameter_server/worker_group.h"

namespace hora {

// Start and the destructor are the owner's; everything else happens on the thread.
class ParameterServer::Loop {
 public:
  Loop(std::unique_ptr<Acceptor> acceptor, const Options& options);
  ~Loop();

  Status Start();
  const SocketAddress& address() const { return acceptor_->address(); }

 private:
  using MemberId = std::uint64_t;
  using Key = WorkerGroup::Key;

  // Encoded when its turn comes, so that a slow reader gets the latest and takes no memory.
  struct Outgoing {
    enum class What : std::uint8_t { kValues, kWhole, kMissing };
    What what;
    WorkerGroup::Reply answer;
  };
  struct Member {
    FrameStream stream;
    std::string address;
    int rank;
    JoinMessage joined{};  // of 0 workers before it has
    std::deque<Outgoing> outbox{};
    std::size_t unanswered = 0;   // pushes
    WorkerGroup::Reply latest{};  // of them
    TimePoint quiet_since{};      // no push nor answer since
  };
  struct Group {
    WorkerGroup shards;
    std::map<std::uint32_t, MemberId> here{};     // by worker
    std::map<std::uint32_t, TimePoint> absent{};  // until when the others wait for it
    TimePoint ends{};                             // if nobody is here
  };

  void Run();
  TimePoint Deadline() const;
  void WaitForEvents(std::vector<MemberId>& ready);
  void Serve(MemberId id);
  Status Listen(MemberId id, Member& member);  // to all that it has said
  Status SendNext(Member& member);
  void Drop(MemberId id, const Status& why);
  void Deliver(const Group& group, const std::vector<WorkerGroup::Reply>& answers);
  void LoseAbsent(TimePoint now);
  void LosePatience(TimePoint now);
  Status WhyLate(const Member& member) const;
  Group& GroupOf(const JoinMessage& config);

  Status Handle(MemberId id, Member& member, const JoinMessage& join);
  Status Handle(MemberId id, Member& member, const PushMessage& push);
  Status Handle(MemberId id, Member& member, const ShardMessage& shard);
  Status Handle(MemberId id, Member& member, const ReadMessage& read);
  Status Handle(MemberId id, Member& member, const PauseMessage& rest);

  void Restore();
  void SaveNext(TimePoint now);  // a piece of it, so that nobody waits for all

  std::unique_ptr<Acceptor> acceptor_;
  const std::string snapshot_;
  const Duration save_every_;
  std::map<MemberId, Member> members_;
  MemberId next_id_ = 1;
  std::map<std::uint64_t, Group> groups_;
  std::optional<SnapshotWriter> writer_;  // while it saves
  std::vector<std::pair<std::uint64_t, Key>> unsaved_;
  TimePoint next_save_;
  NetworkThread thread_;  // last: it uses all of the others
};

}  // namespace hora
