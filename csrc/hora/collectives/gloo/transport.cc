#include "hora/collectives/gloo/transport.h"

#include <gloo/transport/context.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <queue>
#include <stdexcept>
#include <vector>

namespace hora::gloo_plugin {
namespace {

namespace transport = gloo::transport;
using std::size_t, std::uint64_t;

[[noreturn]] void Unused() { throw std::logic_error("hora's transport does not offer this"); }

class Buffer final : public transport::UnboundBuffer {
 public:
  Buffer(const hora_plugin_links& links, void* memory, size_t bytes)
      : UnboundBuffer(memory, bytes), links_(links) {}

  void send(int peer, uint64_t, size_t offset, size_t bytes) override {
    Start(HORA_PLUGIN_SEND, peer, offset, bytes);
  }
  void recv(int peer, uint64_t, size_t offset, size_t bytes) override {
    Start(HORA_PLUGIN_RECEIVE, peer, offset, bytes);
  }
  // The links have a patience of their own.
  bool waitSend(int* peer, std::chrono::milliseconds) override {
    return AwaitOldest(HORA_PLUGIN_SEND, peer);
  }
  bool waitRecv(int* peer, std::chrono::milliseconds) override {
    return AwaitOldest(HORA_PLUGIN_RECEIVE, peer);
  }

  void recv(std::vector<int>, uint64_t, size_t, size_t) override { Unused(); }
  void abortWaitSend() override { Unused(); }
  void abortWaitRecv() override { Unused(); }

 private:
  struct Move {
    int peer;
    uint64_t ticket;
  };

  void Start(hora_plugin_way way, int peer, size_t offset, size_t bytes) {
    if (bytes == kUnspecifiedByteCount) bytes = size - offset;
    void* const memory = static_cast<std::byte*>(ptr) + offset;
    moves_[way].push({peer, links_.start(links_.self, way, peer, memory, bytes)});
  }

  bool AwaitOldest(hora_plugin_way way, int* peer) {
    const Move move = moves_[way].front();
    moves_[way].pop();
    if (links_.await(links_.self, way, move.peer, move.ticket) != 0) {
      throw std::runtime_error("a link has failed");
    }
    if (peer != nullptr) *peer = move.peer;
    return true;
  }

  const hora_plugin_links links_;
  std::queue<Move> moves_[2];  // by way
};

// Gloo's collectives only ask whether there is one.
class Pair final : public transport::Pair {
 public:
  const transport::Address& address() const override { Unused(); }
  void connect(const std::vector<char>&) override { Unused(); }
  void close() override {}
  void setSync(bool, bool) override { Unused(); }
  std::unique_ptr<transport::Buffer> createSendBuffer(int, void*, size_t) override { Unused(); }
  std::unique_ptr<transport::Buffer> createRecvBuffer(int, void*, size_t) override { Unused(); }
  void send(transport::UnboundBuffer*, uint64_t, size_t, size_t) override { Unused(); }
  void recv(transport::UnboundBuffer*, uint64_t, size_t, size_t) override { Unused(); }
};

class Transport final : public transport::Context {
 public:
  explicit Transport(const hora_plugin_group& group)
      : Context(group.rank, group.size), links_(group.links) {
    for (auto& pair : pairs_) pair = std::make_unique<Pair>();
  }

  std::unique_ptr<transport::Pair>& createPair(int peer) override { return getPair(peer); }
  std::unique_ptr<transport::UnboundBuffer> createUnboundBuffer(void* memory,
                                                                size_t bytes) override {
    return std::make_unique<Buffer>(links_, memory, bytes);
  }

 private:
  const hora_plugin_links links_;
};

class Connected final : public gloo::Context {
 public:
  explicit Connected(const hora_plugin_group& group) : Context(group.rank, group.size) {
    transportContext_ = std::make_shared<Transport>(group);
  }
};

}  // namespace

std::shared_ptr<gloo::Context> ContextOverLinks(const hora_plugin_group& group) {
  return std::make_shared<Connected>(group);
}

}  // namespace hora::gloo_plugin
