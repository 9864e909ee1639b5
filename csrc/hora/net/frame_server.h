// The accept, poll and serve loop of the store server and the parameter server.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <span>

#include "hora/net/acceptor.h"
#include "hora/net/frame_stream.h"
#include "hora/net/network_thread.h"
#include "hora/net/socket/close_on_fork.h"

namespace hora {

// Owns an Acceptor, the authenticated connections and one thread, on which it calls a Handler. The
// owner calls Start, Stop, address and CloseInForkedChild; only the handler calls the rest.
class FrameServer {
 public:
  using ClientId = std::uint64_t;  // identifies a connection; never reused

  struct Client {
    FrameStream stream;
    PeerInfo info;
  };

  // Implements a server's protocol. Only OnStop may block for a long time.
  class Handler {
   public:
    virtual ~Handler() = default;

    // `message` is valid during the call. Returning an error closes the connection.
    virtual Status OnMessage(ClientId id, std::span<const std::byte> message) = 0;
    // Returns the next frame that is queued for the client, or null. See SendQueued.
    virtual Frame NextFrame(ClientId /*id*/) { return nullptr; }
    // Called just before a connection is closed. `cause` is kPeerFailed if the client closed it.
    virtual void OnClose(ClientId id, const Status& cause) = 0;
    // OnPoll is called after every poll, and no later than NextDeadline().
    virtual TimePoint NextDeadline() const = 0;
    virtual void OnPoll(TimePoint now) = 0;
    // Called last, while the connections are still open.
    virtual void OnStop() = 0;
  };

  struct Options {
    const char* name;  // for log messages: "the store"
    const char* thread_name;
    ChannelId::Kind kind;  // connections of any other kind are closed
    std::size_t max_message_bytes;
  };

  FrameServer(std::unique_ptr<Acceptor> acceptor, const Options& options, Handler& handler);

  Status Start();                  // fails as NetworkThread::Start does
  void Stop() { thread_.Stop(); }  // must be called before the handler is destroyed
  const SocketAddress& address() const { return acceptor_->address(); }
  std::vector<SocketAddress> addresses() const { return acceptor_->addresses(); }
  void CloseInForkedChild() noexcept;

  // The methods that take an id require an open connection.
  Acceptor& acceptor() { return *acceptor_; }
  const Client& client(ClientId id) const { return clients_.at(id); }

  // Send requires an idle stream. SendQueued sends frames from Handler::NextFrame until the socket
  // is full, and resumes automatically. After a failure, the next poll closes the connection.
  void Send(ClientId id, Frame frame);
  void SendQueued(ClientId id);

  // Close logs `cause` and calls Handler::OnClose; Discard does neither. OnMessage must not call
  // them for its own client.
  void Close(ClientId id, const Status& cause);
  void Discard(ClientId id);

 private:
  void PollOnce();
  void Add(AcceptedConnection accepted);
  void Serve(ClientId id);
  Status Flush(ClientId id, FrameStream& stream);
  // `logged` is `cause` prefixed with the client's address.
  void Close(ClientId id, const Status& cause, const Status& logged);

  const std::unique_ptr<Acceptor> acceptor_;
  const Options options_;
  Handler& handler_;
  std::map<ClientId, Client> clients_;
  ClientId next_id_ = 1;
  CloseOnForkSet close_on_fork_{4096};
  NetworkThread thread_;  // declared last because it uses all other members
};

}  // namespace hora
