// The thread of a store: members, what they wait for, and the keys.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <unordered_map>
#include <vector>

#include "hora/membership/store/message.h"
#include "hora/membership/store/rendezvous_state.h"
#include "hora/membership/store/server.h"
#include "hora/net/acceptor.h"
#include "hora/net/network_thread.h"
#include "hora/net/socket/close_on_fork.h"

namespace hora {

// Start and the destructor are the owner's; everything else happens on the thread.
class StoreServer::Loop {
 public:
  explicit Loop(std::unique_ptr<Acceptor> acceptor);
  ~Loop();

  Status Start();
  const SocketAddress& address() const { return acceptor_->address(); }
  void CloseInForkedChild() noexcept;

 private:
  using MemberId = RendezvousState::MemberId;
  enum class Waits : std::uint8_t { kNot, kForMeeting, kForKey };
  struct Member {
    StoreStream stream;
    std::string address;
    int rank = -1;
    std::uint64_t round = 0;
    Waits waits = Waits::kNot;
    TimePoint asked;
    TimePoint answer_by;  // while it waits
    std::string key;      // kForKey
  };

  void Run();
  TimePoint WaitForEvents(std::vector<MemberId>& ready);
  void Welcome(AcceptedConnection accepted);
  void Serve(MemberId id);
  Status Listen(MemberId id, Member& member);  // to all that it has said
  void Answer(MemberId id, const StoreMessage& reply);
  void Deliver(const RendezvousState::Outcome& outcome);
  void Send(MemberId id, const Frame& frame);
  void TellOfMisfit();
  void ExpirePatience(TimePoint now);
  void Drop(MemberId id);
  Status Enter(std::uint64_t round);
  void RefuseAll(const Status& why);  // who waits for an answer

  Status Handle(MemberId id, Member& member, RendezvousRequest request);
  Status Handle(MemberId id, Member& member, SetRequest request);
  Status Handle(MemberId id, Member& member, GetRequest request);

  std::unique_ptr<Acceptor> acceptor_;
  CloseOnForkSet close_on_fork_;
  std::uint64_t round_ = 0;     // of the job: the latest that anybody came from
  RendezvousState rendezvous_;  // in this round
  std::map<MemberId, Member> members_;
  MemberId next_id_ = 1;
  std::unordered_map<std::string, std::string> values_;  // set in this round
  std::size_t value_bytes_ = 0;
  NetworkThread thread_;  // last: it uses all of the others
};

}  // namespace hora
