#include "hora/net/transport/tcp_transport.h"

#include <poll.h>
#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <condition_variable>
#include <cstring>
#include <optional>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/mutex.h"
#include "hora/base/wait.h"
#include "hora/net/network_thread.h"
#include "hora/net/socket/io.h"
#include "hora/net/transport/connector.h"
#include "hora/net/transport/link_table.h"
#include "hora/net/transport/transfer_threads.h"

namespace hora {
namespace {

constexpr Duration kDestructorCloseTimeout = std::chrono::seconds(2);
constexpr Duration kLingerPollInterval = std::chrono::milliseconds(100);

// These limit the work of one call, after which its thread runs the callbacks and may return. The
// transfers are in addition to one for each connection that was ready at the start.
constexpr std::size_t kMaxFurtherTransfers = 7;
constexpr std::size_t kMaxBytesPerCall = 512u << 10;

// The descriptors for which the transport's thread waits.
constexpr std::uint64_t kWakeEvent = 0, kConnectorEvent = 1, kDataEvent = 2;

}  // namespace

// The events that the connections have at the moment of construction. An event that another thread
// has handled in the meantime only costs a system call.
class SocketEvents {
 public:
  explicit SocketEvents(int epoll)
      : count_(epoll_wait(epoll, events_.data(), static_cast<int>(events_.size()), 0)) {}

  bool empty() const { return count_ <= 0; }
  void ReportTo(LinkTable& links, bool mutes) const {
    for (const epoll_event& event : std::span(events_).first(std::max(count_, 0))) {
      links.HandleEvents(FromEventData(event.data.u64), event.events, mutes);
    }
  }

 private:
  std::array<epoll_event, 32> events_;
  const int count_;
};

// The transport's threads, and the lock under which any thread uses the links. The lock covers only
// bookkeeping: handshakes and transfers run without it.
class TcpTransport::Loop final : public TcpTransport, public std::enable_shared_from_this<Loop> {
 public:
  Loop(const TcpTransportOptions& options, std::unique_ptr<Connector> connector, UniqueFd epoll,
       UniqueFd data_epoll)
      : addresses_(connector->addresses()),
        epoll_(std::move(epoll)),
        data_epoll_(data_epoll.get()),
        connector_(std::move(connector)),
        links_(options, std::move(data_epoll)) {}
  ~Loop() override { Close(kDestructorCloseTimeout, /*linger=*/{}); }

  Status Start() {
    Status status = thread_.Start("hora-network", [this] { Run(); });
    if (!status.ok()) return status;
    if (EpollControl(epoll_.get(), EPOLL_CTL_ADD, thread_.wake_fd(), EPOLLIN, kWakeEvent) &&
        EpollControl(epoll_.get(), EPOLL_CTL_ADD, data_epoll_, EPOLLIN, kDataEvent) &&
        EpollControl(epoll_.get(), EPOLL_CTL_ADD, connector_->fd(), EPOLLIN, kConnectorEvent)) {
      return Status::Ok();
    }
    return Error(StatusCode::kResource, "cannot watch the network: {} (see `ulimit -n`)",
                 std::strerror(errno));
  }

  const std::vector<SocketAddress>& addresses() const override { return addresses_; }

  Acceptor& AcceptorBeforeBegin() override {
    Check(!has_begun_.load(), "the transport's thread owns the listeners after Begin");
    return connector_->acceptor();
  }

  void Begin(std::uint64_t generation, std::vector<std::vector<SocketAddress>> addresses_by_rank,
             std::vector<std::string> hosts_by_rank,
             std::vector<std::vector<SocketAddress>> alternatives_by_rank) override {
    WithLinks([&](LinkTable& links) {
      const bool is_new = !has_begun_.load() && !links.is_closing();
      Check(generation != 0 && is_new, "Begin must be called once, with a nonzero generation");
      links.SetAddresses(addresses_by_rank, std::move(hosts_by_rank));
      connector_->Begin(generation, std::move(addresses_by_rank), std::move(alternatives_by_rank));
      has_begun_.store(true);
    });
    thread_.Wake();
  }

  void EndStartup() override {
    WithLinks([](LinkTable& links) { links.EndStartup(); });
  }
  void UseThreads(int count) override {
    WithLinks([&](LinkTable& links) { links.UseThreads(count); });
    transfer_threads_.SetLimit(count - 1);
  }

  void UseSharedMemory(SharedOutboxes outboxes) override {
    for (const std::span<std::byte> outbox : outboxes.by_local_rank) {
      Check(outbox.size() >= kOutboxBytes, "an outbox must have kOutboxBytes bytes");
    }
    WithLinks([&](LinkTable& links) {
      Outboxes shared(std::move(outboxes));
      Check(shared.Contains(links.resources().rank), "this rank must have an outbox");
      links.resources().outboxes = std::move(shared);
    });
  }

  void OpenSentinel(int peer) override {
    WithLinks([&](LinkTable& links) { links.OpenSentinel(peer); });
  }
  std::vector<LinkTotals> Received() override {
    std::vector<LinkTotals> totals;
    WithLinks([&](LinkTable& links) { totals = links.Received(); });
    return totals;
  }
  Duration RoundTripTo(int peer) override {
    Duration round_trip{};
    WithLinks([&](LinkTable& links) { round_trip = links.RoundTripTo(peer); });
    return round_trip;
  }

  void Close(Duration timeout, Duration linger) override {
    const MutexLock closing(close_mutex_);
    if (connector_ == nullptr) return;
    connector_->StopRetryingRefusals();
    const TimePoint deadline = Now() + std::min<Duration>(timeout, std::chrono::hours(24));
    {
      const MutexLock lock(polling_mutex_);
      ignores_pollers_ = true;  // the caller may be one of them
    }
    ChangePollers(0);
    WithLinksAndFlush([](LinkTable& links) {
      links.BeginClose();
      links.AdvanceClose();
    });
    do {
      MutexLock lock(mutex_);
      const TimePoint now = Now();
      const bool lingers = now >= deadline;
      if (lingers && (now >= deadline + linger || !links_.HasUndeliveredData())) break;
      // No event signals an acknowledgment.
      const TimePoint until = NextCancellationCheck(lingers ? now + kLingerPollInterval : deadline);
      const auto have_ended = [&]() HORA_REQUIRES(mutex_) { return have_links_ended_; };
      if (links_ended_.wait_until(lock, until, have_ended)) break;
    } while (CheckCancelled().ok());
    thread_.Stop();
    transfer_threads_.Stop();
    WithLinks([](LinkTable& links) { links.EndClose(); });
    const std::unique_ptr<Connector> closed = std::move(connector_);
  }

  // Does not lock: the child has no other thread, and the mutex may have been held at the fork.
  void CloseInForkedChild() noexcept override HORA_NO_THREAD_SAFETY_ANALYSIS {
    if (connector_ != nullptr) connector_->CloseInForkedChild();
    links_.resources().close_on_fork.CloseAll();
    close(data_epoll_);
    close(epoll_.get());
    thread_.CloseInForkedChild();
  }

  std::unique_ptr<Endpoint> Open(EndpointOptions options) override;
  bool Progress() override {
    const bool has_moved = Transfer(Role::kCaller);
    HandOverWork();
    return has_moved;
  }

  // Calls use(links) under the lock, and then runs the callbacks that have become due.
  template <class Use>
  void WithLinks(const Use& use) {
    MutexLock lock(mutex_);
    use(links_);
    UnlockAndRunCallbacks(lock);
  }
  // The same, and then starts the transfers.
  template <class Use>
  void WithLinksAndFlush(const Use& use) {
    mutex_.lock();
    UseAndTransfer(use);
    HandOverWork();
  }
  void Flush() {
    if (has_work_.load()) WithLinksAndFlush([](LinkTable&) {});
  }
  // Lets the thread continue what a caller has left unfinished, unless a caller is polling. A
  // thread that is awake finds the work before it sleeps.
  void HandOverWork() {
    if (has_work_.load() && does_thread_transfer_.load() && may_sleep_.exchange(false)) {
      thread_.Wake();
    }
  }
  std::uint64_t window_bytes() const { return window_bytes_.load(std::memory_order_relaxed); }

 private:
  // A caller does not wait for the lock, and a transfer thread does not wait for events.
  enum class Role : std::uint8_t { kCaller, kNetworkThread, kTransferThread };

  void BeginPolling() override { ChangePollers(1); }
  void EndPolling() override { ChangePollers(-1); }

  void ChangePollers(int change) {
    const MutexLock lock(polling_mutex_);
    pollers_ += change;
    const bool transfers = pollers_ == 0 || ignores_pollers_;
    if (does_thread_transfer_.exchange(transfers) == transfers) return;
    const std::uint32_t events = transfers ? std::uint32_t{EPOLLIN} : 0;
    EpollControl(epoll_.get(), EPOLL_CTL_MOD, data_epoll_, events, kDataEvent);
    HandOverWork();
  }

  bool Transfer(Role role) {
    const SocketEvents events(data_epoll_);
    if (events.empty() && !has_work_.load()) return false;
    if (role != Role::kCaller) {
      mutex_.lock();
    } else if (!mutex_.try_lock()) {
      return false;
    }
    const bool mutes = role != Role::kTransferThread;
    return UseAndTransfer([&](LinkTable& links) { events.ReportTo(links, mutes); });
  }

  // Returns whether any data has moved.
  template <class Use>
  bool UseAndTransfer(const Use& use) HORA_RELEASE(mutex_) {
    MutexLock lock(mutex_, std::adopt_lock);
    use(links_);
    links_.PrepareLinks();
    const std::size_t limit = links_.ready_connections() + kMaxFurtherTransfers;
    std::size_t bytes = 0;
    for (std::size_t count = 0; count < limit && bytes < kMaxBytesPerCall; ++count) {
      const std::optional<LinkTable::Transfer> transfer = links_.BeginTransfer();
      if (!transfer) break;
      bytes += RunTransfer(*transfer, lock);
      // The owner of a completion may post the receive for the next chunk, which would otherwise be
      // stored as an early message and copied. It also finds the completed chunk in the cache.
      const bool is_bulk = transfer->is_bulk || bytes > kFrameBufferBytes;
      if (is_bulk && links_.resources().contexts.has_callbacks()) break;
    }
    // Other threads continue during the callbacks. This thread, or the one to which it hands over,
    // takes one of the transfers afterwards.
    if (links_.is_parallel()) links_.PrepareLinks();
    const int helpers = links_.CountWaitingTransfers() - 1;
    UnlockAndRunCallbacks(lock, helpers);
    return bytes > 0;
  }

  // Releases the lock for the I/O of one connection, and returns the number of bytes.
  std::size_t RunTransfer(const LinkTable::Transfer& transfer, MutexLock& lock)
      HORA_REQUIRES(mutex_) HORA_NO_THREAD_SAFETY_ANALYSIS {
    // Threads that only write would fill the sockets before any of them reads.
    const bool polls = transfer.is_bulk && links_.is_parallel();
    Unlock(lock, links_.CountWaitingTransfers());
    const std::size_t bytes = transfer.connection->Transfer();
    std::optional<SocketEvents> events;
    if (polls) events.emplace(data_epoll_);
    lock.lock();
    links_.EndTransfer(transfer);
    if (events) events->ReportTo(links_, /*mutes=*/false);
    return bytes;
  }

  // Wakes the threads that the changes need, among them `helpers` transfer threads.
  void Unlock(MutexLock& lock, int helpers) HORA_REQUIRES(mutex_) HORA_NO_THREAD_SAFETY_ANALYSIS {
    if (has_work_.load() != links_.has_work()) has_work_.store(links_.has_work());
    const bool needs_thread = std::exchange(links_.resources().needs_thread, false);
    lock.unlock();
    if (needs_thread && !has_requests_.exchange(true)) thread_.Wake();
    if (helpers > 0) transfer_threads_.Wake(helpers);
  }

  void UnlockAndRunCallbacks(MutexLock& lock, int helpers = 0) HORA_REQUIRES(mutex_) {
    if (links_.is_closing() && links_.AdvanceClose()) {
      have_links_ended_ = true;
      links_ended_.notify_all();
    }
    window_bytes_.store(links_.WindowBytes(), std::memory_order_relaxed);
    const auto callbacks = links_.resources().contexts.TakeCallbacks();
    Unlock(lock, helpers);
    ContextTable::Run(callbacks);
  }

  // This method and the following ones run on the transport's thread.
  void Run() {
    while (!thread_.stopping() && !has_begun_.load()) {
      if (AwaitSocket(thread_.wake_fd(), POLLIN, TimePoint::max())) thread_.ClearWake();
    }
    TimePoint connector_deadline = TimePoint::max();
    while (!thread_.stopping()) {
      may_sleep_.store(true);  // before the check for work, so that no handover is lost
      const bool is_busy =
          has_requests_.load() || (has_work_.load() && does_thread_transfer_.load());
      std::array<epoll_event, 3> events;
      const int count =
          epoll_wait(epoll_.get(), events.data(), static_cast<int>(events.size()),
                     is_busy ? 0 : PollTimeoutMs(std::min(next_tick_, connector_deadline)));
      may_sleep_.store(false);
      bool polls_connector = connector_deadline <= Now();
      for (const epoll_event& event : std::span(events).first(std::max(count, 0))) {
        if (event.data.u64 == kWakeEvent) thread_.ClearWake();
        if (event.data.u64 == kConnectorEvent) polls_connector = true;
      }
      if (has_requests_.exchange(false)) {
        TakeRequests();
        polls_connector = true;
      }
      if (polls_connector) {
        Connector::Results results = connector_->Poll();
        connector_deadline = connector_->deadline();
        if (!results.dialed.empty() || !results.accepted.empty()) {
          WithLinksAndFlush([&](LinkTable& links) { links.HandleConnections(std::move(results)); });
        }
      }
      if (does_thread_transfer_.load()) Transfer(Role::kNetworkThread);
      TickIfDue();
    }
  }

  void TakeRequests() {
    std::vector<DialRequest> requests;
    WithLinks([&](LinkTable& links) {
      requests.swap(links.resources().dial_requests);
      tick_period_ = links.HeartbeatPeriod();
    });
    next_tick_ = tick_period_ == Duration::zero() ? TimePoint::max()
                                                  : std::min(next_tick_, Now() + tick_period_);
    for (const auto& [key, kind, cancels] : requests) {
      if (cancels) {
        connector_->CancelDial(key);
      } else {
        connector_->StartDial(key, kind);
      }
    }
  }

  void TickIfDue() {
    if (next_tick_ == TimePoint::max() || Now() < next_tick_) return;
    WithLinksAndFlush([&](LinkTable& links) { links.Tick(); });
    next_tick_ = Now() + tick_period_;
  }

  const std::vector<SocketAddress> addresses_;
  const UniqueFd epoll_;
  const int data_epoll_;                  // owned by links_
  std::unique_ptr<Connector> connector_;  // between Begin and Close, only the thread uses it
  std::atomic<bool> has_begun_{false};

  Mutex mutex_;
  LinkTable links_ HORA_GUARDED_BY(mutex_);
  bool have_links_ended_ HORA_GUARDED_BY(mutex_) = false;
  std::condition_variable links_ended_;
  std::atomic<bool> has_work_{false};
  std::atomic<bool> has_requests_{false};
  std::atomic<bool> may_sleep_{false};  // the thread needs a wakeup to notice has_work_
  std::atomic<std::uint64_t> window_bytes_{0};

  Mutex polling_mutex_;
  int pollers_ HORA_GUARDED_BY(polling_mutex_) = 0;
  bool ignores_pollers_ HORA_GUARDED_BY(polling_mutex_) = false;
  std::atomic<bool> does_thread_transfer_{true};

  Mutex close_mutex_;  // held during Close; acquired first

  Duration tick_period_{};  // only the thread uses these
  TimePoint next_tick_ = TimePoint::max();

  // The threads are declared last because they use all other members.
  TransferThreads transfer_threads_{
      [this] { return Transfer(Role::kTransferThread) || has_work_.load(); }};
  NetworkThread thread_;
};

class TcpTransport::TcpEndpoint final : public Endpoint {
 public:
  TcpEndpoint(std::shared_ptr<Loop> loop, EndpointOptions options) : loop_(std::move(loop)) {
    loop_->WithLinks([&](LinkTable& links) { context_ = &links.OpenContext(std::move(options)); });
  }

  ~TcpEndpoint() override {
    std::unique_ptr<TransportContext> context;
    loop_->WithLinksAndFlush([&](LinkTable& links) { context = links.CloseContext(*context_); });
    while (context->running_callbacks.load() > 0) YieldCore();  // callbacks do not block
  }

  void Send(int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) override {
    loop_->WithLinks([&](LinkTable& links) {
      links.Send(peer, {.context = context_, .id = id, .tag = tag, .bytes = std::move(bytes)});
    });
  }
  void SendBorrowed(int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) override {
    loop_->WithLinks([&](LinkTable& links) {
      links.Send(peer, {.context = context_,
                        .id = id,
                        .tag = tag,
                        .bytes = std::move(bytes),
                        .may_borrow = true});
    });
  }
  void Receive(int peer, const MessageTag& tag, ByteStream into, std::uint64_t id) override {
    loop_->WithLinks([&](LinkTable& links) {
      links.Receive(*context_, peer, tag, {.id = id, .into = std::move(into)});
    });
  }
  void ReceiveAnySize(int peer, const MessageTag& tag, std::uint64_t id) override {
    loop_->WithLinks([&](LinkTable& links) {
      links.Receive(*context_, peer, tag, {.id = id, .is_any_size = true});
    });
  }
  void Flush() override { loop_->Flush(); }

  void Cancel(std::uint64_t operation) override {
    // The caller may hold a lock that other threads need, so it starts no transfer.
    loop_->WithLinks([&](LinkTable& links) { links.Cancel(*context_, operation); });
    loop_->HandOverWork();
  }
  void Retire(std::uint64_t operation) override {
    loop_->WithLinksAndFlush([&](LinkTable& links) { links.Retire(*context_, operation); });
  }

  bool has_completions() const override { return context_->completions.has_completions(); }
  void TakeCompletions(std::vector<Completion>& completions) override {
    context_->completions.Take(completions);
  }

  std::uint64_t window_bytes() const override { return loop_->window_bytes(); }

  void Watch(int peer) override {
    loop_->WithLinksAndFlush([&](LinkTable& links) { links.Watch(*context_, peer); });
  }

 private:
  const std::shared_ptr<Loop> loop_;
  TransportContext* context_ = nullptr;
};

std::unique_ptr<Endpoint> TcpTransport::Loop::Open(EndpointOptions options) {
  return std::make_unique<TcpEndpoint>(shared_from_this(), std::move(options));
}

Result<std::shared_ptr<TcpTransport>> TcpTransport::Listen(const TcpTransportOptions& options) {
  Result<std::unique_ptr<Connector>> connector = Connector::Listen(options);
  if (!connector) return Fail(std::move(connector.error()));
  UniqueFd epoll(epoll_create1(EPOLL_CLOEXEC));
  UniqueFd data_epoll(epoll_create1(EPOLL_CLOEXEC));
  if (!epoll.valid() || !data_epoll.valid()) {
    return Fail(Error(StatusCode::kResource, "cannot watch the network: {} (see `ulimit -n`)",
                      std::strerror(errno)));
  }
  auto loop = std::make_shared<Loop>(options, std::move(*connector), std::move(epoll),
                                     std::move(data_epoll));
  if (Status status = loop->Start(); !status.ok()) return Fail(std::move(status));
  return loop;
}

}  // namespace hora
