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

[[noreturn]] void Unsupported() {
  throw std::logic_error("not supported by hora's Gloo transport");
}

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
  // Gloo's timeout is ignored, because the links have their own.
  bool waitSend(int* peer, std::chrono::milliseconds) override {
    return AwaitOldest(HORA_PLUGIN_SEND, peer);
  }
  bool waitRecv(int* peer, std::chrono::milliseconds) override {
    return AwaitOldest(HORA_PLUGIN_RECEIVE, peer);
  }

  void recv(std::vector<int>, uint64_t, size_t, size_t) override { Unsupported(); }
  void abortWaitSend() override { Unsupported(); }
  void abortWaitRecv() override { Unsupported(); }

 private:
  struct Transfer {
    int peer;
    uint64_t ticket;
  };

  void Start(hora_plugin_way direction, int peer, size_t offset, size_t bytes) {
    if (bytes == kUnspecifiedByteCount) bytes = size - offset;
    void* const memory = static_cast<std::byte*>(ptr) + offset;
    transfers_[direction].push({peer, links_.start(links_.self, direction, peer, memory, bytes)});
  }

  bool AwaitOldest(hora_plugin_way direction, int* peer) {
    const Transfer transfer = transfers_[direction].front();
    transfers_[direction].pop();
    if (links_.await(links_.self, direction, transfer.peer, transfer.ticket) != 0) {
      throw std::runtime_error("connection to a peer failed");
    }
    if (peer != nullptr) *peer = transfer.peer;
    return true;
  }

  const hora_plugin_links links_;
  std::queue<Transfer> transfers_[2];  // indexed by direction
};

// A placeholder: Gloo's collectives only check that a pair exists.
class Pair final : public transport::Pair {
 public:
  const transport::Address& address() const override { Unsupported(); }
  void connect(const std::vector<char>&) override { Unsupported(); }
  void close() override {}
  // Only newer versions of Gloo declare this method, and their version macros are the same.
  bool isConnected() { return true; }  // NOLINT(modernize-use-override)
  void setSync(bool, bool) override { Unsupported(); }
  std::unique_ptr<transport::Buffer> createSendBuffer(int, void*, size_t) override {
    Unsupported();
  }
  std::unique_ptr<transport::Buffer> createRecvBuffer(int, void*, size_t) override {
    Unsupported();
  }
  void send(transport::UnboundBuffer*, uint64_t, size_t, size_t) override { Unsupported(); }
  void recv(transport::UnboundBuffer*, uint64_t, size_t, size_t) override { Unsupported(); }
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

class LinkContext final : public gloo::Context {
 public:
  explicit LinkContext(const hora_plugin_group& group) : Context(group.rank, group.size) {
    transportContext_ = std::make_shared<Transport>(group);
  }
};

}  // namespace

std::shared_ptr<gloo::Context> ContextOverLinks(const hora_plugin_group& group) {
  return std::make_shared<LinkContext>(group);
}

}  // namespace hora::gloo_plugin
