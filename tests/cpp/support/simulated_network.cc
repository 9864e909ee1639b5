#include "support/simulated_network.h"

#include <algorithm>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <utility>

#include "hora/base/check.h"
#include "support/random.h"

namespace hora {

class SimulatedNetwork::State {
 public:
  State(const HostLayout& layout, const SimulatedNetworkOptions& options)
      : layout_(layout), options_(options), random_(options.seed), ranks_(Index(layout.size())) {
    for (int rank = 0; rank < layout.size(); ++rank) {
      RankAt(rank).transport = std::make_unique<RankTransport>(*this, rank);
    }
    ResetTraffic();
  }

  Transport& transport(int rank) { return *RankAt(rank).transport; }

  bool Step() {
    if (events_.empty()) return false;
    auto node = events_.extract(events_.begin());
    now_ = node.key();
    for (const std::function<void()>& event : node.mapped()) event();
    return true;
  }

  void Fail(int failed) {
    RankAt(failed).failed = true;
    After(kNetworkTicks, [this, failed] {
      for (Rank& rank : ranks_) {
        for (auto& [id, context] : rank.contexts) NoticeFailure(context, failed);
      }
    });
  }

  SimulatedTraffic traffic() const {
    SimulatedTraffic traffic = traffic_;
    for (const Rank& rank : ranks_) traffic.peers.push_back(static_cast<int>(rank.peers.size()));
    return traffic;
  }

  void ResetTraffic() {
    const std::vector<std::uint64_t> zeros(Index(layout_.hosts()));
    const std::vector<std::uint64_t> racks(
        options_.racks.empty() ? 1 : Index(std::ranges::max(options_.racks)) + 1);
    traffic_ = {.sent_bytes = zeros,
                .received_bytes = zeros,
                .uplink_sent_bytes = racks,
                .uplink_received_bytes = racks};
    traffic_start_ = now_;
    busy_until_.clear();
    for (Rank& rank : ranks_) {
      rank.peers.clear();
      rank.steps = 0;
    }
  }

  std::size_t unmatched() const {
    std::size_t count = 0;
    for (const Rank& rank : ranks_) {
      for (const auto& [id, context] : rank.contexts) {
        count += context.receives.size() + context.messages.size() + context.borrowed.size();
      }
    }
    return count;
  }

 private:
  static constexpr std::uint64_t kNetworkTicks = 1000;

  struct Context;
  struct Message {
    Context* from = nullptr;
    Context* to = nullptr;
    MessageTag tag;
    std::uint64_t id = 0;
    ByteStream memory;                            // of the sender
    std::optional<std::vector<std::byte>> bytes;  // set once the memory has been read
    int steps = 0;
    bool has_arrived = false;
    bool is_withdrawn = false;
  };
  using MessagePointer = std::shared_ptr<Message>;
  struct PostedReceive {
    std::uint64_t id = 0;
    std::optional<ByteStream> into;
  };
  using Key = std::pair<int, MessageTag>;
  // One rank's side of a context. Messages may arrive before it is opened.
  struct Context {
    int rank = 0;
    bool is_closed = false;
    EndpointOptions options;
    std::vector<MessagePointer> unflushed;
    std::set<MessagePointer> borrowed;
    std::map<std::uint64_t, MessagePointer> sends;  // incomplete, by id
    std::multimap<Key, PostedReceive> receives;
    std::multimap<Key, MessagePointer> messages;  // unmatched, in the order of sending
    std::vector<Completion> completions;
    std::set<int> watched;
    std::uint64_t retired = 0;
  };

  class RankEndpoint : public Endpoint {
   public:
    RankEndpoint(State& state, Context& context) : state_(state), context_(context) {}
    ~RankEndpoint() override {
      state_.Withdraw(context_, [](const MessageTag&) { return true; });
      context_.messages.clear();
      context_.options = {};
      context_.is_closed = true;
    }

    void Send(int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) override {
      state_.Send(context_, peer, tag, std::move(bytes), id);
    }
    void SendBorrowed(int peer, const MessageTag& tag, ByteStream bytes,
                      std::uint64_t id) override {
      Send(peer, tag, std::move(bytes), id);
      context_.borrowed.insert(context_.unflushed.back());
    }
    void Receive(int peer, const MessageTag& tag, ByteStream into, std::uint64_t id) override {
      state_.Receive(context_, {peer, tag}, {id, std::move(into)});
    }
    void ReceiveAnySize(int peer, const MessageTag& tag, std::uint64_t id) override {
      state_.Receive(context_, {peer, tag}, {id, std::nullopt});
    }
    void Flush() override {
      for (const MessagePointer& message : context_.unflushed) state_.Launch(message);
      context_.unflushed.clear();
    }
    void Cancel(std::uint64_t operation) override {
      state_.Withdraw(context_, [&](const MessageTag& tag) { return tag.operation == operation; });
    }
    void Retire(std::uint64_t operation) override { state_.Retire(context_, operation); }
    bool has_completions() const override { return !context_.completions.empty(); }
    void TakeCompletions(std::vector<Completion>& completions) override {
      std::ranges::move(context_.completions, std::back_inserter(completions));
      context_.completions.clear();
    }
    void Watch(int peer) override {
      state_.Connect(context_, peer);
      context_.watched.insert(peer);
      state_.NoticeEarlierFailure(context_, peer);
    }

   private:
    State& state_;
    Context& context_;
  };

  class RankTransport : public Transport {
   public:
    RankTransport(State& state, int rank) : state_(state), rank_(rank) {}

    std::unique_ptr<Endpoint> Open(EndpointOptions options) override {
      Context& context = state_.ContextOf(rank_, options.context);
      context.options = std::move(options);
      return std::make_unique<RankEndpoint>(state_, context);
    }
    bool Progress() override { return state_.Step(); }

   private:
    void BeginPolling() override {}
    void EndPolling() override {}

    State& state_;
    const int rank_;
  };

  struct Rank {
    std::unique_ptr<RankTransport> transport;
    std::map<std::uint64_t, Context> contexts;
    std::set<int> peers;
    int steps = 0;  // of the longest chain that ends at this rank
    bool failed = false;
  };

  static std::size_t Index(int value) { return static_cast<std::size_t>(value); }
  Rank& RankAt(int rank) { return ranks_.at(Index(rank)); }
  bool CrossesHosts(int a, int b) const { return layout_.host_of(a) != layout_.host_of(b); }

  Context& ContextOf(int rank, std::uint64_t id) {
    Context& context = RankAt(rank).contexts[id];
    context.rank = rank;
    return context;
  }

  void After(std::uint64_t ticks, std::function<void()> event) {
    const std::uint64_t jitter = random_() % (options_.jitter_ticks + 1);
    events_[now_ + ticks + jitter].push_back(std::move(event));
  }

  void Connect(Context& context, int peer) {
    Check(peer != context.rank, "a rank does not send to itself");
    if (CrossesHosts(context.rank, peer)) RankAt(context.rank).peers.insert(peer);
  }

  static void Complete(Context& context, Completion completion) {
    context.completions.push_back(std::move(completion));
    if (context.options.wake) context.options.wake();
  }

  void Send(Context& context, int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) {
    Connect(context, peer);
    Context& to = ContextOf(peer, context.options.context);
    const auto message =
        std::make_shared<Message>(Message{&context, &to, tag, id, std::move(bytes)});
    Check(context.sends.emplace(id, message).second, "pending sends have distinct ids");
    context.unflushed.push_back(message);
    NoticeEarlierFailure(context, peer);
  }

  void Receive(Context& context, const Key& key, PostedReceive receive) {
    Connect(context, key.first);
    context.receives.emplace(key, std::move(receive));
    After(0, [this, &context, key] { Match(context, key); });
    NoticeEarlierFailure(context, key.first);
  }

  // Counts a message between two hosts. Returns the ticks until all of its links have carried it.
  std::uint64_t Carry(int from, int to, std::uint64_t bytes) {
    std::uint64_t end = now_;
    const auto use = [&](std::uint64_t& counter, std::uint64_t bytes_per_tick) {
      counter += bytes;
      if (bytes_per_tick == 0) return;
      std::uint64_t& busy_until = busy_until_[&counter];
      busy_until = std::max(busy_until, now_) + (bytes + bytes_per_tick - 1) / bytes_per_tick;
      end = std::max(end, busy_until);
    };
    use(traffic_.sent_bytes[Index(from)], options_.host_bytes_per_tick);
    use(traffic_.received_bytes[Index(to)], options_.host_bytes_per_tick);
    const std::vector<int>& racks = options_.racks;
    if (!racks.empty() && racks[Index(from)] != racks[Index(to)]) {
      use(traffic_.uplink_sent_bytes[Index(racks[Index(from)])], options_.uplink_bytes_per_tick);
      use(traffic_.uplink_received_bytes[Index(racks[Index(to)])], options_.uplink_bytes_per_tick);
    }
    return end - now_;
  }

  void Launch(const MessagePointer& message) {
    const int from = message->from->rank;
    const int to = message->to->rank;
    if (message->is_withdrawn || RankAt(from).failed || RankAt(to).failed) return;
    const bool crosses = CrossesHosts(from, to);
    message->steps = RankAt(from).steps + (crosses ? 1 : 0);
    const std::uint64_t queued =
        crosses ? Carry(layout_.host_of(from), layout_.host_of(to), message->memory.size()) : 0;
    const Key key{from, message->tag};
    const bool is_dropped = message->to->is_closed || message->tag.operation < message->to->retired;
    if (!options_.sends_await_receives || is_dropped) After(0, [message] { Read(*message); });
    if (is_dropped) return;
    message->to->messages.emplace(key, message);
    After(crosses ? kNetworkTicks + queued : 1, [this, message, key] {
      if (message->from->borrowed.contains(message)) ReadAgain(*message);
      message->has_arrived = true;
      Match(*message->to, key);
    });
  }

  // Copies the sender's memory and completes the send.
  static void Read(Message& message) {
    if (message.is_withdrawn || message.bytes) return;
    message.memory.Gather(0, message.bytes.emplace(message.memory.size()));
    message.from->sends.erase(message.id);
    Complete(*message.from, {message.id, message.to->rank, {}, message.bytes->size()});
  }

  // Reads borrowed memory as late as the repair of a connection could.
  static void ReadAgain(Message& message) {
    if (message.bytes && !message.has_arrived) message.memory.Gather(0, *message.bytes);
  }

  void Match(Context& context, const Key& key) {
    for (;;) {
      const auto posted = context.receives.lower_bound(key);
      const auto sent = context.messages.lower_bound(key);
      if (posted == context.receives.end() || posted->first != key) return;
      if (sent == context.messages.end() || sent->first != key || !sent->second->has_arrived)
        return;
      const MessagePointer message = std::move(context.messages.extract(sent).mapped());
      PostedReceive receive = std::move(context.receives.extract(posted).mapped());
      Read(*message);
      Completion completion{receive.id, key.first, {}, message->bytes->size()};
      if (!receive.into) {
        completion.payload = *message->bytes;
      } else if (receive.into->size() == message->bytes->size()) {
        receive.into->Scatter(0, *message->bytes);
      } else {
        completion.status = {StatusCode::kMismatch, "the message has another size"};
      }
      int& steps = RankAt(context.rank).steps;
      steps = std::max(steps, message->steps);
      traffic_.steps = std::max(traffic_.steps, steps);
      traffic_.ticks = now_ - traffic_start_;
      Complete(context, std::move(completion));
    }
  }

  static void WithdrawSend(const MessagePointer& message) {
    message->is_withdrawn = true;
    std::erase_if(message->to->messages, [&](const auto& item) { return item.second == message; });
  }

  template <class Selects>
  void Withdraw(Context& context, Selects selects) {
    std::erase_if(context.borrowed, [&](const MessagePointer& message) {
      if (selects(message->tag)) ReadAgain(*message);
      return selects(message->tag);
    });
    std::erase_if(context.receives, [&](const auto& item) { return selects(item.first.second); });
    std::erase_if(context.sends, [&](const auto& item) {
      if (selects(item.second->tag)) WithdrawSend(item.second);
      return item.second->is_withdrawn;
    });
  }

  void Retire(Context& context, std::uint64_t operation) {
    context.retired = std::max(context.retired, operation);
    std::erase_if(context.messages, [&](const auto& item) {
      if (item.first.second.operation >= operation) return false;
      After(0, [message = item.second] { Read(*message); });
      return true;
    });
  }

  void NoticeEarlierFailure(Context& context, int peer) {
    if (!RankAt(peer).failed) return;
    After(kNetworkTicks, [this, &context, peer] { NoticeFailure(context, peer); });
  }

  void NoticeFailure(Context& context, int peer) {
    const Status cause(StatusCode::kPeerFailed, "simulated failure");
    std::vector<std::uint64_t> ids;
    std::erase_if(context.receives, [&](const auto& item) {
      if (item.first.first == peer) ids.push_back(item.second.id);
      return item.first.first == peer;
    });
    std::erase_if(context.sends, [&](const auto& item) {
      if (item.second->to->rank != peer) return false;
      WithdrawSend(item.second);
      ids.push_back(item.first);
      return true;
    });
    for (const std::uint64_t id : ids) Complete(context, {id, peer, cause});
    if (context.watched.erase(peer) > 0 && context.options.on_peer_failure) {
      context.options.on_peer_failure(peer, cause);
    }
  }

  const HostLayout layout_;
  const SimulatedNetworkOptions options_;
  Random random_;
  std::vector<Rank> ranks_;
  std::map<std::uint64_t, std::vector<std::function<void()>>> events_;  // by time
  std::uint64_t now_ = 0;
  SimulatedTraffic traffic_;
  std::uint64_t traffic_start_ = 0;
  std::map<const std::uint64_t*, std::uint64_t> busy_until_;  // by the counter of a link
};

SimulatedNetwork::SimulatedNetwork(const HostLayout& layout, const SimulatedNetworkOptions& options)
    : state_(std::make_unique<State>(layout, options)) {}

SimulatedNetwork::~SimulatedNetwork() = default;

Transport& SimulatedNetwork::transport(int rank) { return state_->transport(rank); }

bool SimulatedNetwork::Step() { return state_->Step(); }

void SimulatedNetwork::Fail(int rank) { state_->Fail(rank); }

SimulatedTraffic SimulatedNetwork::traffic() const { return state_->traffic(); }

void SimulatedNetwork::ResetTraffic() { state_->ResetTraffic(); }

std::size_t SimulatedNetwork::unmatched() const { return state_->unmatched(); }

}  // namespace hora
