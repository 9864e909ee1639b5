// Nothing interrupts Gloo while it waits for a rank to call. So a thread of its own waits there.
#include "hora/collectives/gloo/connecting.h"

#include <gloo/rendezvous/context.h>
#include <gloo/transport/tcp/device.h>

#include <chrono>
#include <condition_variable>
#include <future>
#include <mutex>
#include <stdexcept>
#include <string>
#include <thread>
#include <utility>
#include <vector>

namespace hora::gloo_plugin {
namespace {

constexpr std::size_t kMaxValueBytes = 64u << 10;  // that hora's store takes
constexpr std::chrono::milliseconds kBetweenLooks(100);

// What Gloo's ranks tell each other goes through the store of the job. Gloo's thread asks; the
// thread that serves does it.
class GroupStore final : public gloo::rendezvous::Store {
 public:
  explicit GroupStore(const hora_plugin_group& group) : group_(group) {}

  void set(const std::string& key, const std::vector<char>& data) override {
    Ask(Errand([&] { Set(key, data); }));
  }
  std::vector<char> get(const std::string& key) override {
    std::vector<char> value;
    Ask(Errand([&] {
      value = Get(key);
      known_key_ = key;
    }));
    return value;
  }
  void wait(const std::vector<std::string>& keys) override {
    for (const std::string& key : keys) get(key);
  }
  void wait(const std::vector<std::string>& keys, const std::chrono::milliseconds&) override {
    wait(keys);  // the group's patience holds
  }

  // Until Close. Throws when the store fails between two errands.
  void Serve() {
    std::unique_lock lock(mutex_);
    while (!is_closed_) {
      if (changed_.wait_for(lock, kBetweenLooks, [&] { return errand_.valid() || is_closed_; })) {
        if (errand_.valid()) std::exchange(errand_, {})();
      } else if (!known_key_.empty()) {
        Get(known_key_);
      }
    }
  }

  // Whoever asks from now on, or has just done so, gets an exception.
  void Close() {
    const std::lock_guard lock(mutex_);
    is_closed_ = true;
    errand_ = {};
    changed_.notify_one();
  }

 private:
  using Errand = std::packaged_task<void()>;

  void Ask(Errand errand) {
    std::future<void> done = errand.get_future();
    {
      const std::lock_guard lock(mutex_);
      if (is_closed_) throw std::runtime_error("this rank has given up");
      errand_ = std::move(errand);
    }
    changed_.notify_one();
    done.get();
  }

  void Set(const std::string& key, const std::vector<char>& data) {
    hora_plugin_error error{};
    if (group_.set(group_.store, key.c_str(), data.data(), data.size(), &error) != 0) {
      throw std::runtime_error(error.text);
    }
  }

  std::vector<char> Get(const std::string& key) const {
    hora_plugin_error error{};
    std::vector<char> value(kMaxValueBytes);
    std::size_t bytes = value.size();
    if (group_.get(group_.store, key.c_str(), value.data(), &bytes, &error) != 0) {
      throw std::runtime_error(error.text);
    }
    value.resize(bytes);
    return value;
  }

  const hora_plugin_group& group_;  // until Close
  std::mutex mutex_;                // over all that follows
  std::condition_variable changed_;
  Errand errand_;
  std::string known_key_;  // one that the store has
  bool is_closed_ = false;
};

// Gloo's TCP. Gloo itself shows the connections only once all of them are made.
class TcpDevice final : public gloo::transport::Device {
 public:
  explicit TcpDevice(const char* address) : tcp_(gloo::transport::tcp::CreateDevice(address)) {}

  std::string str() const override { return tcp_->str(); }
  const std::string& getPCIBusID() const override { return tcp_->getPCIBusID(); }
  std::shared_ptr<gloo::transport::Context> createContext(int rank, int size) override {
    return pairs_ = tcp_->createContext(rank, size);
  }

  // Wakes the thread that waits for one of them. All are there when the store has heard of them.
  void ClosePairs() const {
    for (int rank = 0; pairs_ != nullptr && rank < pairs_->size; ++rank) {
      if (const auto& pair = pairs_->getPair(rank)) pair->close();
    }
  }

 private:
  const std::shared_ptr<gloo::transport::Device> tcp_;
  std::shared_ptr<gloo::transport::Context> pairs_;
};

}  // namespace

std::shared_ptr<gloo::Context> Connect(const hora_plugin_group& group) {
  auto context = std::make_shared<gloo::rendezvous::Context>(group.rank, group.size);
  context->setTimeout(std::chrono::milliseconds(group.timeout_ms));
  const auto tcp = std::make_shared<TcpDevice>(group.bind_address);
  const auto store = std::make_shared<GroupStore>(group);
  std::packaged_task<void()> connect(
      [context, store, device = std::shared_ptr<gloo::transport::Device>(tcp)]() mutable {
        context->connectFullMesh(*store, device);
      });
  std::future<void> connected = connect.get_future();
  std::thread thread([store, task = std::move(connect)]() mutable {
    task();
    store->Close();
  });
  try {
    store->Serve();
  } catch (...) {
    store->Close();
    thread.detach();  // it owns what it uses
    tcp->ClosePairs();
    throw;
  }
  thread.join();
  connected.get();
  return context;
}

}  // namespace hora::gloo_plugin
