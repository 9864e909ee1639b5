#include "hora/net/transport/link_table.h"

#include <algorithm>
#include <ranges>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"

namespace hora {
namespace {

// Each further thread has a stripe to the peers of the lowest levels of a tree, which get most
// bytes.
constexpr int kStripesPerThread = 4;
constexpr Duration kMinHeartbeatPeriod = std::chrono::milliseconds(1);

Status ClosedTransportError() {
  return {StatusCode::kShutDown, "this process has shut down its network"};
}

std::string SilenceText(Duration silence, const std::string& address) {
  return fmt::format("has been silent for {:.1f} s (at {})", Seconds(silence), address);
}

}  // namespace

LinkTable::LinkTable(const TcpTransportOptions& options, UniqueFd epoll)
    : control_plane_(options.control == options.data ? Plane::kData : Plane::kControl),
      interfaces_(options.bind.size()),
      limits_{.warning = options.silence_warning,
              .timeout = options.heartbeat,
              .start_timeout = options.connect_timeout},
      resources_{.rank = options.rank,
                 .epoll = std::move(epoll),
                 .settings = {.heartbeat_timeout = options.heartbeat,
                              .striping = options.striping,
                              .omits_zeros = options.omits_zeros}} {
  resources_.close_stripe = [this](int peer) {
    PeerLink& link = LinkTo(peer, Plane::kData);
    link.CloseStripe();
    Activate(link);
  };
}

void LinkTable::UseThreads(int count) {
  Check(count >= 1 && resources_.settings.threads == 1, "UseThreads is called once");
  resources_.settings.threads = static_cast<std::size_t>(count);
  resources_.stripes.RaiseLimit(kStripesPerThread * (count - 1));
}

void LinkTable::SetAddresses(const std::vector<std::vector<SocketAddress>>& addresses_by_rank,
                             std::vector<std::string> hosts_by_rank) {
  hosts_ = std::move(hosts_by_rank);
  for (const std::vector<SocketAddress>& addresses : addresses_by_rank) {
    Check(!addresses.empty(), "every rank must have an address");
    addresses_.push_back({addresses.front(), std::min(interfaces_, addresses.size())});
  }
  entries_.resize(2 * addresses_.size());
}

Status LinkTable::CheckPeer(int peer) const {
  if (peer >= 0 && peer != resources_.rank && static_cast<std::size_t>(peer) < addresses_.size()) {
    return Status::Ok();
  }
  return Error(StatusCode::kInternal, "rank {} has no peer {} among {} ranks", resources_.rank,
               peer, addresses_.size());
}

LinkTable::Entry& LinkTable::EntryOf(int peer, Plane plane) {
  return entries_[2 * static_cast<std::size_t>(peer) + static_cast<std::size_t>(plane)];
}

PeerLink* LinkTable::SiblingOf(const PeerLink& link) {
  const Plane other = link.plane() == Plane::kData ? Plane::kControl : Plane::kData;
  return EntryOf(link.peer(), other).link.get();
}

PeerLink& LinkTable::LinkTo(int peer, Plane plane) {
  std::unique_ptr<PeerLink>& link = EntryOf(peer, plane).link;
  if (link != nullptr) return *link;
  const PeerAddress& address = addresses_[static_cast<std::size_t>(peer)];
  link = std::make_unique<PeerLink>(peer, plane, address.first.ToString(), address.interfaces,
                                    resources_);
  links_.push_back(link.get());
  EntryOf(peer, plane).silence =
      std::make_unique<SilenceDetector>(limits_, SteadyClock::Instance());
  const PeerLink* const sibling = SiblingOf(*link);
  if (sibling != nullptr && sibling->has_ended()) link->End(sibling->outcome());
  return *link;
}

PeerLink& LinkTable::Connect(int peer, Plane plane) {
  PeerLink& link = LinkTo(peer, plane);
  if (!link.is_unused()) return link;
  if (is_closing_) {
    link.End(ClosedTransportError());
  } else {
    link.Dial();
  }
  return link;
}

void LinkTable::Activate(PeerLink& link) {
  if (!std::exchange(EntryOf(link.peer(), link.plane()).is_active, true)) active_.push_back(&link);
}

TransportContext& LinkTable::OpenContext(EndpointOptions options) {
  TransportContext* const context =
      resources_.contexts.Find(options.is_control ? control_plane_ : Plane::kData, options.context);
  Check(context != nullptr && !context->is_open, "a context must be opened only once");
  context->is_open = true;
  context->options = std::move(options);
  return *context;
}

std::unique_ptr<TransportContext> LinkTable::CloseContext(TransportContext& context) {
  for (PeerLink* const link : links_) {
    const bool had_frames = link->has_frames();
    link->CloseContext(context);
    if (had_frames || link->has_frames()) Activate(*link);
  }
  return resources_.contexts.Close(context);
}

void LinkTable::Send(int peer, OutgoingMessage message) {
  if (Status status = is_closing_ ? ClosedTransportError() : CheckPeer(peer); !status.ok()) {
    return resources_.contexts.Complete(
        *message.context, {.id = message.id, .peer = peer, .status = std::move(status)});
  }
  PeerLink& link = Connect(peer, message.context->plane);
  link.sender().Post(std::move(message));
  Activate(link);
}

void LinkTable::Receive(TransportContext& context, int peer, const MessageTag& tag,
                        PostedReceive receive) {
  if (Status status = CheckPeer(peer); !status.ok()) {
    return resources_.contexts.Complete(
        context, {.id = receive.id, .peer = peer, .status = std::move(status)});
  }
  const bool dials = !context.options.is_passive || is_closing_;
  PeerLink& link = dials ? Connect(peer, context.plane) : LinkTo(peer, context.plane);
  link.receiver().Post(context, tag, std::move(receive));
  if (link.has_frames()) Activate(link);
}

void LinkTable::Cancel(TransportContext& context, std::uint64_t operation) {
  for (PeerLink* const link : links_) {
    if (link->plane() == context.plane) link->Cancel(context, operation);
    if (link->has_frames()) Activate(*link);
  }
}

void LinkTable::Retire(TransportContext& context, std::uint64_t operation) {
  context.retired_below = std::max(context.retired_below, operation);
  for (PeerLink* const link : links_) {
    if (context.unmatched_messages == 0) return;
    if (link->plane() == context.plane) link->receiver().DropRetired(context);
    if (link->has_frames()) Activate(*link);
  }
}

void LinkTable::Watch(TransportContext& context, int peer) {
  if (Status status = CheckPeer(peer); !status.ok()) {
    return resources_.contexts.ReportFailure(context, peer, status);
  }
  PeerLink& link = Connect(peer, control_plane_);
  if (!link.is_watched()) {
    // Earlier messages do not show that the peer has completed its startup.
    link.TakeHasReceived();
    if (PeerLink* const sibling = SiblingOf(link)) sibling->TakeHasReceived();
    *EntryOf(peer, control_plane_).silence = SilenceDetector(limits_, SteadyClock::Instance());
  }
  link.Watch(context, limits_.period());
  Activate(link);
}

// A few chunks keep an interface or a thread busy. A long round trip needs its bandwidth-delay
// product, here twice that of 100 Gbit/s.
std::uint64_t LinkTable::WindowBytes() const {
  constexpr std::uint64_t kChunksInFlight = 3, kBytesPerNanosecond = 25;
  const std::size_t threads = resources_.settings.threads;
  const auto round_trip_ns = static_cast<std::uint64_t>(resources_.round_trip.count());
  return std::max(kChunksInFlight * kChunkBytes * std::max(threads, interfaces_),
                  round_trip_ns * kBytesPerNanosecond);
}

void LinkTable::HandleConnections(Connector::Results results) {
  for (auto& [key, channel, resumes] : results.accepted) {
    PeerLink& link = LinkTo(key.peer, key.plane);
    link.HandleAccepted(key.stripe, std::move(channel), resumes);
    Activate(link);
  }
  for (auto& [key, channel, continues, is_detour] : results.dialed) {
    PeerLink& link = LinkTo(key.peer, key.plane);
    const bool has_timed_out = !channel && channel.error().code() == StatusCode::kTimeout;
    // A canceled message, such as a status request, must not fail a peer that recovers later.
    if (has_timed_out && key.stripe == 0 && link.IgnoreDialTimeout(continues)) continue;
    if (has_timed_out && redials_ && link.NeedsDial(key.stripe)) {
      link.Redial(key.stripe);
      Log(LogLevel::kWarning, resources_.rank,
          fmt::format("still trying to connect to {}: {}", HostOf(key.peer),
                      channel.error().message()));
      continue;
    }
    link.HandleDialed(key.stripe, std::move(channel), is_detour);
    Activate(link);
  }
}

void LinkTable::HandleEvents(const ConnectionKey& key, std::uint32_t epoll_events, bool mutes) {
  PeerLink& link = LinkTo(key.peer, key.plane);
  link.HandleEvents(key.stripe, epoll_events);
  if (mutes) link.MuteIfTransferring(key.stripe);
  Activate(link);
}

void LinkTable::PrepareLinks() {
  // A link that takes a stripe from another one appends that link.
  for (std::size_t i = 0; i < active_.size(); ++i) {
    PeerLink* const link = active_[i];
    EntryOf(link->peer(), link->plane()).is_active = false;
    link->Prepare(ready_);
    Settle(*link);
  }
  active_.clear();
}

std::optional<LinkTable::Transfer> LinkTable::BeginTransfer() {
  PrepareLinks();
  while (!ready_.empty()) {
    const auto [link, stripe] = ready_.front();
    ready_.pop_front();
    FrameConnection* const connection = link->TakeReady(stripe);
    if (connection == nullptr) continue;
    const bool is_bulk = connection->is_bulk();
    connection->BeginTransfer();
    return Transfer{link, connection, is_bulk};
  }
  busy_bytes_ = 0;
  return std::nullopt;
}

// On a slow link, a thread soon finds every socket empty. One that receives a burst without that
// pause limits the throughput. Sent bytes do not count, because they may only have been queued.
void LinkTable::EndTransfer(const Transfer& transfer) {
  const LinkResources::Settings& settings = resources_.settings;
  const std::uint64_t received = transfer.link->received_bytes();
  transfer.link->Finish();
  busy_bytes_ += transfer.link->received_bytes() - received;
  is_parallel_ |= settings.threads > 1 && (busy_bytes_ >= settings.striping.parallel_burst_bytes ||
                                           transfer.link->is_faster_than_thread());
  Settle(*transfer.link);
  Activate(*transfer.link);
}

int LinkTable::CountWaitingTransfers() const {
  if (!is_parallel_) return 0;
  // The queue may hold a connection to every rank, and each woken thread counts again.
  const auto first = ready_ | std::views::take(2 * resources_.settings.threads);
  const auto is_bulk = [](const PeerLink::Ready& each) { return each.link->IsBulk(each.stripe); };
  return static_cast<int>(std::ranges::count_if(first, is_bulk));
}

void LinkTable::Settle(PeerLink& link) {
  if (link.outcome().ok() || link.has_ended()) return;
  // After a goodbye, the link of the other plane ends once it has delivered its messages.
  if (link.is_leaving()) return link.End(ClosedTransportError());
  const Status outcome = link.outcome();
  if (outcome.code() != StatusCode::kShutDown) return FailPeer(link, outcome);
  link.End(outcome);
  PeerLink* const sibling = SiblingOf(link);
  if (sibling != nullptr && sibling->is_unused()) sibling->End(outcome);
}

void LinkTable::FailPeer(PeerLink& link, Status cause) {
  PeerLink* const sibling = SiblingOf(link);
  link.Drain();
  if (sibling != nullptr) sibling->Drain();
  if (link.has_heard_goodbye() || (sibling != nullptr && sibling->has_heard_goodbye())) {
    cause = link.ShutDownError();
  }
  link.End(cause);
  if (sibling != nullptr) sibling->End(cause);
}

Duration LinkTable::HeartbeatPeriod() const {
  Duration shortest = Duration::max();
  for (const PeerLink* const link : links_) {
    const bool is_checked = link->is_watched() || link->is_connected();
    const Duration own = is_checked ? limits_.period() : Duration::zero();
    for (const Duration period : {own, link->requested_period()}) {
      if (period > Duration::zero()) shortest = std::min(shortest, period);
    }
  }
  return shortest == Duration::max() ? Duration::zero() : std::max(shortest, kMinHeartbeatPeriod);
}

void LinkTable::Tick() {
  resources_.round_trip = {};
  for (PeerLink* const link : links_) {
    // A receiver has nothing to be acknowledged, and the sender's operation may have completed.
    link->SendHeartbeat(/*probes=*/limits_.has_timeout());
    link->CheckConnections();
    resources_.round_trip = std::max(resources_.round_trip, link->round_trip());
    Activate(*link);
    if (link->is_connected()) CheckSilence(*link);
  }
}

// Only a few links carry heartbeats. On the others, missing acknowledgments reveal a partition.
bool LinkTable::HasResponded(PeerLink& link) {
  bool has_received = true;
  if (link.is_watched()) {
    PeerLink* const sibling = SiblingOf(link);
    has_received = link.TakeHasReceived();
    if (sibling != nullptr) has_received |= sibling->TakeHasReceived();
  }
  if (!has_received) {
    // A thread that has promised to poll may not have read the socket yet.
    link.Drain();
    Activate(link);
    has_received = link.TakeHasReceived();
  }
  return has_received && !link.IsUnacknowledgedFor(limits_.period());
}

void LinkTable::CheckSilence(PeerLink& link) {
  SilenceDetector& detector = *EntryOf(link.peer(), link.plane()).silence;
  if (!link.is_watched() || link.requested_period() > Duration::zero()) detector.EndStartup();
  const SilenceDetector::Event event = detector.Tick(HasResponded(link));
  if (event == SilenceDetector::Event::kNone) return;
  if (event == SilenceDetector::Event::kTimedOut) {
    return FailPeer(link,
                    Status(StatusCode::kPeerFailed, SilenceText(detector.timeout(), link.address()),
                           ErrorReason::kPeerExited, RankSet::Of(link.peer())));
  }
  if (link.loses_large_packets()) return;  // the link has named the cause
  const PeerLink* const sibling = SiblingOf(link);
  if (sibling != nullptr && EntryOf(link.peer(), sibling->plane()).silence->is_silent()) return;
  std::string text = "responds again";
  if (event == SilenceDetector::Event::kSilent) {
    text = SilenceText(limits_.warning, link.address()) +
           "; it is stopped, overloaded or unreachable. ";
    text += limits_.has_timeout()
                ? fmt::format("It counts as failed after {:g} s (HORA_HEARTBEAT_SECONDS)",
                              Seconds(detector.timeout()))
                : "Operations wait for it until their timeout";
  }
  Log(LogLevel::kWarning, resources_.rank, HostOf(link.peer()) + " " + text);
}

std::vector<LinkTotals> LinkTable::Received() const {
  std::vector<LinkTotals> all;
  for (PeerLink* const link : links_) {
    const LinkTotals& totals = link->receiver().totals();
    if (link->plane() == Plane::kData && totals.bytes != 0) all.push_back(totals);
  }
  return all;
}

Duration LinkTable::RoundTripTo(int peer) { return LinkTo(peer, control_plane_).round_trip(); }

std::string LinkTable::HostOf(int peer) const {
  return hosts_.empty() ? fmt::format("the host of rank {}", peer)
                        : "host " + hosts_[static_cast<std::size_t>(peer)];
}

bool LinkTable::AdvanceClose() {
  bool have_all_ended = true;
  for (PeerLink* const link : links_) {
    if (link->is_unused()) link->End(ClosedTransportError());
    if (link->has_ended()) continue;
    have_all_ended = false;
    // After it has received kGoodbye, a peer refuses new connections on the other plane.
    const PeerLink* const sibling = SiblingOf(*link);
    if (!link->is_leaving() && link->is_flushed() &&
        (sibling == nullptr || sibling->is_flushed())) {
      link->SayGoodbye();
      Activate(*link);
    }
  }
  return have_all_ended;
}

bool LinkTable::HasUndeliveredData() const {
  return std::ranges::any_of(links_, &PeerLink::HasUndeliveredData);
}

void LinkTable::EndClose() {
  for (PeerLink* const link : links_) link->End(ClosedTransportError());
}

}  // namespace hora
