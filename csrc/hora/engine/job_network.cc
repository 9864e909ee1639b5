#include "hora/engine/job_network.h"

#include <algorithm>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/engine/rack_probe.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

constexpr Duration kTransportCloseTimeout = std::chrono::seconds(5);
constexpr Duration kMaxTransportLinger = std::chrono::minutes(1);
// The interval at which a rank that waits for a neighbor looks for the errors of other ranks.
constexpr Duration kFailureCheckInterval = std::chrono::seconds(1);
constexpr std::uint64_t kGreetingContext = 0;
constexpr std::uint64_t kOutboxRegion = HashCombine(0, "outboxes");

// The first byte of a rank's rendezvous payload.
constexpr char kOkPrefix = '=', kErrorPrefix = '!';

// Returns "FILE\nDESCRIPTION". The plugin's file name identifies the library family.
std::string PluginId(const Plugin& plugin) {
  return plugin.path.filename().string() + '\n' + plugin.description;
}
std::string_view FamilyOf(std::string_view id) { return id.substr(0, id.find('\n')); }
std::string_view LibraryOf(std::string_view id) { return id.substr(id.find('\n') + 1); }

// The value of HORA_RACKS that this process has measured or received. A recovery may form the job
// at a new store, so the surviving ranks keep it too.
struct KnownRacks {
  Mutex mutex;
  std::string list HORA_GUARDED_BY(mutex);
};

std::string RememberRacks(const std::string& list = "") {
  static KnownRacks* const known = new KnownRacks();  // never destroyed
  const MutexLock lock(known->mutex);
  if (!list.empty()) known->list = list;
  return known->list;
}

// Returns the racks that `list`, as the value of HORA_RACKS, gives to the hosts, without names.
Racks RacksOfList(const std::string& list, const std::vector<std::string>& host_names) {
  std::vector<std::string> labels;
  for (const std::string& host : host_names) {
    labels.push_back(RackLabelOf(host, [&](const char*) { return list; }).value_or(""));
  }
  const Racks racks = Racks::FromLabels(labels);
  return racks.names.size() > 1 ? Racks{.by_host = racks.by_host, .names = {}} : Racks();
}

void WarnAboutMissingLabels(const Racks& racks, const std::vector<std::string>& host_names) {
  if (racks.names.empty() || !racks.names.front().empty()) return;
  const auto first = std::ranges::find(racks.by_host, 0) - racks.by_host.begin();
  Log(LogLevel::kWarning, 0,
      fmt::format("{} of {} hosts have no rack label, such as {}, and count as one more rack. Set "
                  "HORA_RACK, or rack= in the hostfile, for all hosts",
                  std::ranges::count(racks.by_host, 0), racks.by_host.size(),
                  host_names[static_cast<std::size_t>(first)]));
}

// Returns the result as a value of HORA_RACKS, and logs it.
std::string MeasureRacks(RackProbe& probe, const std::vector<std::string>& host_names) {
  const std::optional<std::vector<int>> racks = probe.Measure();
  if (!racks) {
    Log(LogLevel::kWarning, 0,
        "could not measure the racks of the hosts, which may be busy, and assumes one rack. Name "
        "them with HORA_RACKS (--racks), as in h1,h3/h2,h4");
    return "none";
  }
  const std::string list = ListOfRacks(*racks, host_names);
  Log(LogLevel::kWarning, 0,
      fmt::format("has measured the racks of the hosts. The rounding of sums depends on them, so "
                  "to get the same bits in every run, set HORA_RACKS='{}'",
                  list));
  return list;
}

}  // namespace

Result<std::shared_ptr<JobNetwork>> JobNetwork::Open(int rank, const Config& config,
                                                     JobGroup group) {
  const std::shared_ptr<JobNetwork> network(new JobNetwork(rank, config, std::move(group)));
  // Compare plugins first: ranks would wait forever for a peer that lacks the same plugin.
  Status status = config.network.library() == "tcp" ? Status::Ok() : network->CompareLibraries();
  if (status.ok()) status = network->ConnectHosts();
  if (!status.ok()) return Fail(std::move(status));
  network->group_.transport->EndStartup();
  network->has_started_ = true;
  return network;
}

void JobNetwork::Close() {
  if (has_started_ && !group_.host.board->aborted()) {
    // The peers may still need this rank's last messages, which an outage delays.
    const Duration linger = std::min<Duration>(config_.stall_abort, kMaxTransportLinger);
    group_.transport->Close(kTransportCloseTimeout, linger);
  } else {
    // An unreachable peer never answers, and an elastic rank must rejoin within the start timeout.
    group_.transport->Close(std::min<Duration>(kTransportCloseTimeout, config_.start_timeout / 4));
  }
}

Status JobNetwork::ConnectHosts() {
  bool peer_failed = false;
  Status status = ShareOutboxes();
  if (status.ok()) status = GreetNeighbors(peer_failed);
  // Only the groups of a plugin can fail to connect. Without one, the set must know the racks.
  if (status.ok() && plugin_) status = ConnectGlobalSet();
  if (!status.ok() && !peer_failed) PublishFailure(status);
  const bool measures = AsksForMeasurement(EnvironmentVariable("HORA_RACKS").value_or(""));
  const auto values = SyncStatus(status, measures && status.ok() ? EarlierMeasurement() : "");
  if (!values) return values.error();
  if (measures) status = UseMeasuredRacks(std::ranges::max(*values));
  if (!status.ok()) return status;
  if (rank_ == 0) WarnAboutMissingLabels(group_.racks, group_.host_names);
  return plugin_ ? Status::Ok() : ConnectGlobalSet();
}

std::string JobNetwork::EarlierMeasurement() const {
  if (group_.layout.local_of(rank_) != 0) return "";
  const std::string list = RememberRacks();
  return rank_ == 0 ? group_.store->Get(kMeasuredRacksKey, Now()).value_or(list) : list;
}

// `list` is the result of an earlier measurement, or "" on all ranks.
Status JobNetwork::UseMeasuredRacks(std::string list) {
  const int hosts = group_.layout.hosts();
  if (list.empty() && (plugin_ || !RackProbe::IsUseful(hosts))) {
    if (rank_ != 0 || hosts == 1) return Status::Ok();
    Log(LogLevel::kWarning, rank_,
        fmt::format("assumes one rack: HORA_RACKS=measure (--racks) needs hora's TCP backend and 4 "
                    "to {} hosts, and this job has {}. Name the racks instead, as in h1,h3/h2,h4",
                    kMaxMeasuredHosts, hosts));
    return Status::Ok();
  }
  if (list.empty()) {
    std::optional<RackProbe> probe;
    if (group_.layout.local_of(rank_) == 0) {
      probe.emplace(*group_.transport, group_.layout, group_.layout.host_of(rank_));
    }
    auto values = SyncStatus(Status::Ok());  // all probes answer from now on
    if (values && rank_ == 0) list = MeasureRacks(*probe, group_.host_names);
    if (values) values = SyncStatus(Status::Ok(), list);
    if (!values) return values.error();
    list = values->front();
  }
  group_.racks = RacksOfList(RememberRacks(list), group_.host_names);
  return rank_ == 0 ? group_.store->Set(kMeasuredRacksKey, list) : Status::Ok();
}

Status JobNetwork::ConnectGlobalSet() {
  auto connected = Connect({.rank = rank_,
                            .global_ranks = RankMap(config_.group.global_ranks),
                            .layout = group_.layout,
                            .board = group_.host.board,
                            .timeout = config_.stall_abort});
  if (!connected) return connected.error();
  global_set_ = std::move(*connected);
  return Status::Ok();
}

// The waiting ranks find the error in the store. If that is unreachable, they time out instead.
void JobNetwork::PublishFailure(const Status& status) {
  const std::string text =
      fmt::format("rank {} on {}: {}", rank_, group_.HostOf(rank_), status.message());
  [[maybe_unused]] const Status ignored = group_.store->Set(ConnectionFailureKey(group_.generation),
                                                            text.substr(0, kMaxStoreValueBytes));
}

// The algorithms reach the ranks of this host through the transport too.
Status JobNetwork::ShareOutboxes() {
  const Board& board = *group_.host.board;
  const bool uses_transport = !plugin_ || plugin_->functions->uses_links != 0;
  if (board.size() == 1 || !uses_transport || config_.network.flat()) return Status::Ok();
  const auto ranks = static_cast<std::size_t>(board.size());
  const auto directory = board.regions();
  if (!directory) return directory.error();
  const auto region =
      (*directory)->Open(kOutboxRegion, ranks * TcpTransport::kOutboxBytes, board.size());
  if (!region) return region.error();
  SharedOutboxes outboxes{.first_rank = rank_ - group_.layout.local_of(rank_), .owner = *region};
  for (std::size_t local = 0; local < ranks; ++local) {
    outboxes.by_local_rank.push_back(
        (*region)->bytes().subspan(local * TcpTransport::kOutboxBytes, TcpTransport::kOutboxBytes));
  }
  group_.transport->UseSharedMemory(std::move(outboxes));
  return Status::Ok();
}

// Returns the first ranks of the neighboring hosts, if this rank is the first of its host.
std::vector<int> JobNetwork::TreeNeighbors() const {
  const HostLayout& layout = group_.layout;
  if (layout.local_of(rank_) != 0) return {};
  std::vector<int> peers =
      TreePosition::Of(layout.host_of(rank_), layout.hosts(), group_.host.tunables.tree_fan_out)
          .neighbors();
  for (int& each : peers) each = layout.first_of(each);
  return peers;
}

// Returns the ranks that this rank connects to at the start. A job that forms again may have failed
// because of any pair of hosts, and its launcher must find out which.
std::vector<int> JobNetwork::PeersToGreet() const {
  if (!group_.is_recovery || group_.layout.local_of(rank_) != 0) return TreeNeighbors();
  std::vector<int> all = group_.layout.column_of(0);
  std::erase(all, rank_);
  return all;
}

// Exchanges a message with each of them, so that a wrong address or a firewall fails the start of
// the job instead of its first operation.
Status JobNetwork::GreetNeighbors(bool& peer_failed) {
  const TimePoint timeout_at = Now() + config_.start_timeout;
  Doorbell bell;
  const auto endpoint = group_.transport->Open(
      {.context = kGreetingContext, .is_control = true, .wake = [&bell] { bell.Wake(); }});
  std::vector<int> pending;  // one entry per send and per receive
  for (const int peer : PeersToGreet()) {
    endpoint->Send(peer, {}, {}, 0);
    endpoint->Receive(peer, {}, {}, 0);
    pending.insert(pending.end(), 2, peer);
  }
  endpoint->Flush();
  for (const int peer : TreeNeighbors()) {
    if (peer < rank_) group_.transport->OpenSentinel(peer);
  }
  const auto unreachable = [&](int peer, const Status& cause) {
    const StatusCode code = Now() < timeout_at ? cause.code() : StatusCode::kTimeout;
    return Error(code, "rank {} cannot connect to rank {} on {}: {}", rank_, peer,
                 group_.HostOf(peer), cause.message())
        .WithReason(ErrorReason::kUnreachable, RankSet::Of(peer));
  };
  while (!pending.empty()) {
    const TimePoint check_at = Now() + kFailureCheckInterval;
    bell.SleepUnless([&] { return endpoint->has_completions(); }, Sleep::kWaiting, check_at);
    std::vector<Completion> completions;
    endpoint->TakeCompletions(completions);
    for (const Completion& done : completions) {
      if (!done.status.ok()) return unreachable(done.peer, done.status);
      pending.erase(std::ranges::find(pending, done.peer));
    }
    if (!completions.empty()) continue;
    if (Status status = CheckCancelled(); !status.ok()) return status;
    const Result<std::string> error =
        group_.store->Get(ConnectionFailureKey(group_.generation), Now());
    if ((peer_failed = error.has_value())) return Status(StatusCode::kPeerFailed, *error);
    // The transport gives up slightly earlier, and its error has the cause.
    if (Now() < timeout_at + kFailureCheckInterval) continue;
    return unreachable(pending.front(),
                       Status(StatusCode::kTimeout, "timed out; check that it is running"));
  }
  return Status::Ok();
}

// A second rendezvous. Without it, a fast rank whose program fails early would disappear while its
// neighbors are still connecting. Returns the `value` of each rank.
Result<std::vector<std::string>> JobNetwork::SyncStatus(const Status& local,
                                                        const std::string& value) {
  const std::string payload = local.ok() ? kOkPrefix + value : kErrorPrefix + local.message();
  // A rank that times out in GreetNeighbors must still find the others here.
  const TimePoint deadline = Now() + config_.start_timeout + 3 * kFailureCheckInterval;
  const Result<RendezvousResult> result =
      group_.store->Rendezvous(rank_, group_.layout.size(), payload, deadline);
  if (!local.ok()) return Fail(local);
  if (!result) return Fail(result.error());
  std::vector<std::string> values;
  for (const std::string& received : result->payloads) {
    const auto rank = static_cast<int>(values.size());
    values.push_back(received.empty() ? "" : received.substr(1));
    if (!received.starts_with(kErrorPrefix)) continue;
    return Fail(Error(StatusCode::kPeerFailed, "rank {} on {} cannot join: {}", rank,
                      group_.HostOf(rank), values.back())
                    .WithReason(ErrorReason::kPeerInitFailed, RankSet::Of(rank)));
  }
  return values;
}

Status JobNetwork::CompareLibraries() {
  const Status status = OpenLibrary();
  const auto ids = SyncStatus(status, status.ok() ? PluginId(*plugin_) : "");
  if (!ids) return ids.error();
  for (int rank = 0; rank < group_.layout.size(); ++rank) {
    const std::string& id = (*ids)[static_cast<std::size_t>(rank)];
    if (FamilyOf(id) == FamilyOf(ids->front())) continue;
    return Error(StatusCode::kMismatch,
                 "library mismatch: rank {} on {} uses {}, but rank 0 uses {}. All ranks need "
                 "the same library; check HORA_MPI and what is installed on that host",
                 rank, group_.HostOf(rank), LibraryOf(id), LibraryOf(ids->front()));
  }
  return Status::Ok();
}

Status JobNetwork::OpenLibrary() {
  const std::string library = config_.network.library();
  Result<Plugin> plugin = OpenPlugin(library, config_.network.plugin_directory);
  if (!plugin) return plugin.error();
  plugin_ = std::move(*plugin);
  if (rank_ == 0 && group_.layout.hosts() > 1 && plugin_->functions->uses_links == 0) {
    Log(LogLevel::kWarning, rank_,
        fmt::format("tensors are sent between hosts over {} ({}), which hora neither authenticates "
                    "nor encrypts. Use it only on a trusted network, or select hora's TCP backend "
                    "with HORA_BACKEND=tcp (horarun --backend tcp)",
                    library, plugin_->description));
  }
  return Status::Ok();
}

Result<std::shared_ptr<ProcessSetNetwork>> JobNetwork::Connect(
    ProcessSetNetworkOptions options) const {
  return ProcessSetNetwork::Make(group_, config_.network, plugin_ ? &*plugin_ : nullptr,
                                 std::move(options));
}

}  // namespace hora
