#include "hora/membership/job_group.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <string_view>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/membership/local/local_listener.h"
#include "hora/membership/payload_relay.h"
#include "hora/membership/rank_info.h"
#include "hora/membership/store/client.h"
#include "hora/membership/store/rendezvous_replies.h"
#include "hora/net/secure/hello.h"
#include "hora/net/socket/address.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/offer.h"

namespace hora {

std::string HostName() {
  std::array<char, 256> name{};
  return gethostname(name.data(), name.size() - 1) == 0 ? name.data() : "?";
}

std::string ConnectionFailureKey(std::uint64_t generation) {
  return fmt::format("hora/unconnected/{}", generation);
}

namespace {

constexpr std::string_view kUnset = "(unset)";  // no security mode was requested

// Returns true if hora's own transport carries the data. MPI neither authenticates nor encrypts.
bool UsesOwnTransport(std::string_view backend) { return !backend.ends_with("mpi"); }

// Fails if the backend cannot provide a requested security mode.
Status CheckDataPlane(const RankInfo& info, std::size_t rank) {
  if (info.data_plane == kUnset || UsesOwnTransport(info.backend)) return Status::Ok();
  return Error(
      StatusCode::kInvalidArgument,
      "HORA_DATA_PLANE={} (--data-plane; set for rank {} on {}) is not supported by mpi, which "
      "neither encrypts nor authenticates: unset one of HORA_DATA_PLANE (--data-plane), "
      "HORA_BACKEND (--backend)",
      info.data_plane, rank, info.host);
}

Status CheckRankInfos(const std::vector<RankInfo>& infos) {
  const auto hosts = std::ranges::count(infos, 0, &RankInfo::local_rank);
  for (std::size_t rank = 0; rank < infos.size(); ++rank) {
    const RankInfo& info = infos[rank];
    if (info.version != infos[0].version) {
      return Error(StatusCode::kMismatch,
                   "rank {} on {} runs hora {}, rank 0 on {} hora {}: install the same version on "
                   "all hosts",
                   rank, info.host, info.version, infos[0].host, infos[0].version);
    }
    const auto differs = [&](const char* variable, const auto& value, const auto& first_value) {
      return Error(
          StatusCode::kMismatch,
          "rank {} on {} was started with {}={}, rank 0 on {} with {}: set the same for all ranks",
          rank, info.host, variable, value, infos[0].host, first_value);
    };
    if (info.backend != infos[0].backend) {
      return differs("HORA_BACKEND", info.backend, infos[0].backend);
    }
    if (info.racks_hash != infos[0].racks_hash) {
      return Error(StatusCode::kMismatch,
                   "rank {} on {} and rank 0 on {} were started with different values of "
                   "HORA_RACKS (--racks): set the same for all ranks",
                   rank, info.host, infos[0].host);
    }
    // A rank that packs also reveals the packed sizes of the sums that it forwards for the others.
    if (info.omits_zeros != infos[0].omits_zeros) {
      return differs("HORA_OMIT_ZEROS", int{info.omits_zeros}, int{infos[0].omits_zeros});
    }
    if (Status status = CheckDataPlane(info, rank); hosts > 1 && !status.ok()) return status;
    if (info.data_plane != infos[0].data_plane) {
      return differs("HORA_DATA_PLANE", info.data_plane, infos[0].data_plane);
    }
    const bool first = info.local_rank == 0;
    const bool follows = rank > 0 && info.local_rank == infos[rank - 1].local_rank + 1 &&
                         info.local_size == infos[rank - 1].local_size;
    const bool last = info.local_rank + 1 == info.local_size;
    const bool ends = rank + 1 == infos.size() || infos[rank + 1].local_rank == 0;
    if ((first || follows) && last == ends) continue;
    return Error(StatusCode::kMismatch,
                 "rank {} is local rank {} of {} on {}, after local rank {} of {} on {}: ranks "
                 "must be numbered host by host (mpirun --map-by slot, srun --distribution=block)",
                 rank, info.local_rank, info.local_size, info.host,
                 rank == 0 ? -1 : infos[rank - 1].local_rank,
                 rank == 0 ? 0 : infos[rank - 1].local_size,
                 rank == 0 ? "no host" : infos[rank - 1].host);
  }
  return Status::Ok();
}

Result<RankInfo> DecodeInfoOf(int rank, const std::string& payload) {
  Result<RankInfo> info = DecodeRankInfo(payload);
  if (info) return info;
  return Fail(Error(
      StatusCode::kMismatch,
      "cannot decode the rank info of rank {}; check that all hosts run the same hora version",
      rank));
}

Result<std::vector<RankInfo>> DecodeRankInfos(const RendezvousResult& result) {
  std::vector<RankInfo> infos;
  for (const std::string& payload : result.payloads) {
    Result<RankInfo> info = DecodeInfoOf(static_cast<int>(infos.size()), payload);
    if (!info) return Fail(std::move(info.error()));
    infos.push_back(std::move(*info));
  }
  if (Status status = CheckRankInfos(infos); !status.ok()) return Fail(std::move(status));
  return infos;
}

class GroupBuilder {
 public:
  GroupBuilder(const JobGroupOptions& options, Commit commit)
      : options_(options), commit_(commit), deadline_(Now() + options.timeouts.start) {}

  Result<JobGroup> Run() {
    SocketAddress store;
    auto connected = ConnectToStore(options_.store, options_.rank, options_.credentials,
                                    options_.security.control, deadline_, &store);
    if (!connected) return Fail(std::move(connected.error()));
    group_.store = std::move(*connected);
    if (Status status = Listen(store); !status.ok()) {
      // Fail the other ranks now instead of at their timeout.
      [[maybe_unused]] const Status published = group_.store->Set(
          std::string(kErrorKey), fmt::format("rank {} on {} cannot join: {}", options_.rank,
                                              HostName(), status.message()));
      return Fail(std::move(status));
    }
    if (Status status = Rendezvous(); !status.ok()) return Fail(std::move(status));
    if (Status status = FormHost(); !status.ok()) return Fail(std::move(status));
    return std::move(group_);
  }

 private:
  Status Listen(const SocketAddress& store) {
    Result<std::string> rack = RackLabelOf(HostName(), EnvironmentVariable);
    if (!rack) return rack.error();
    rack_ = std::move(*rack);
    const Result<std::vector<SocketAddress>> own = ChooseAddresses(options_.interfaces, store);
    if (!own) return own.error();
    group_.own_addresses = *own;
    data_ = options_.security.data.value_or(store.IsLoopback() ? SecurityMode::kChecksum
                                                               : SecurityMode::kTls);
    auto transport = TcpTransport::Listen({.rank = options_.rank,
                                           .bind = *own,
                                           .credentials = options_.credentials,
                                           .control = options_.security.control,
                                           .data = data_,
                                           .heartbeat = options_.timeouts.heartbeat,
                                           .connect_timeout = options_.timeouts.start,
                                           .also_bind = OtherAddresses(options_.interfaces, *own),
                                           .omits_zeros = options_.omits_zeros});
    if (!transport) return transport.error();
    group_.transport = std::move(*transport);
    const auto offer = MakeTransportOffer(group_.transport->addresses(), own->size());
    if (!offer) return offer.error();
    offer_ = *offer;
    if (options_.local_rank == 0) {
      Result<LocalListener> endpoint = LocalListener::Open(options_.local_size);
      if (!endpoint) return endpoint.error();
      endpoint_ = std::move(*endpoint);
      Log(LogLevel::kInfo, options_.rank, fmt::format("host {} offers {}", HostName(), offer_));
    }
    return Status::Ok();
  }

  Status Rendezvous() {
    const bool has_security_mode = options_.security.data || UsesOwnTransport(options_.backend);
    const RankInfo own_info{
        .version = HORA_VERSION,
        .local_rank = options_.local_rank,
        .local_size = options_.local_size,
        .host = HostName(),
        .address = offer_,
        .rendezvous = endpoint_.name,
        .backend = options_.backend,
        .data_plane = std::string(has_security_mode ? ToString(data_) : kUnset),
        .tunables = options_.tunables,
        .rack = rack_,
        .racks_hash = HashCombine(0, EnvironmentVariable("HORA_RACKS").value_or("")),
        .omits_zeros = options_.omits_zeros};
    Result<RendezvousResult> result = group_.store->Rendezvous(
        options_.rank, options_.size, Encode(own_info), deadline_, options_.send_limit);
    if (!result) return result.error();
    if (Status status = RelayPayloads(*result); !status.ok()) {
      // The ranks that have the payloads read this key while they wait for their neighbors.
      [[maybe_unused]] const Status published =
          group_.store->Set(ConnectionFailureKey(result->generation),
                            fmt::format("rank {} on {}: {}", options_.rank, HostName(),
                                        status.message().substr(0, kMaxStoreValueBytes / 2)));
      return status;
    }
    Result<std::vector<RankInfo>> infos = DecodeRankInfos(*result);
    if (!infos) return infos.error();
    infos_ = std::move(*infos);
    group_.generation = result->generation;
    std::vector<int> sizes;
    std::vector<std::string> hosts, offers, racks;
    for (const RankInfo& info : infos_) {
      hosts.push_back(info.host);
      offers.push_back(info.address);
      if (info.local_rank == 0) {
        sizes.push_back(info.local_size);
        group_.host_names.push_back(info.host);
        racks.push_back(info.rack);
      }
    }
    auto peers = ReadTransportOffers(offers, group_.transport->addresses());
    if (!peers) return peers.error();
    if (options_.local_rank == 0 && !options_.interfaces.empty()) {
      const auto next =
          static_cast<std::size_t>(options_.rank + options_.local_size) % offers.size();
      WarnAboutUnusedInterfaces(options_.rank, group_.own_addresses, peers->by_interface[next]);
    }
    group_.layout = HostLayout(std::move(sizes));
    group_.racks = Racks::FromLabels(racks);
    group_.transport->Begin(group_.generation, std::move(peers->by_interface), std::move(hosts),
                            std::move(peers->alternatives));
    return Status::Ok();
  }

  // Gets the payloads that the store has left to this rank's parent, and passes them on.
  Status RelayPayloads(RendezvousResult& result) {
    const RelayTree tree{.size = options_.size, .fan_out = result.relay_fan_out};
    const TimePoint deadline = Now() + options_.timeouts.start;
    if (const std::optional<int> parent = tree.ParentOf(options_.rank)) {
      auto payloads = FetchFromParent(*parent, result, deadline);
      if (!payloads) return payloads.error();
      result.payloads = std::move(*payloads);
    }
    const std::vector<int> children = tree.ChildrenOf(options_.rank);
    if (children.empty()) return Status::Ok();
    return ServePayloads(group_.transport->AcceptorBeforeBegin(), result, children, deadline);
  }

  Result<std::vector<std::string>> FetchFromParent(int parent, const RendezvousResult& result,
                                                   TimePoint deadline) const {
    const Result<RankInfo> info = DecodeInfoOf(parent, result.payloads.front());
    if (!info) return Fail(info.error());
    const auto addresses = ReadTransportOffers({info->address}, group_.transport->addresses());
    if (!addresses) return Fail(addresses.error());
    const Handshake::Options handshake{
        .role = Handshake::Role::kDialer,
        .security_mode = options_.security.control,
        .credentials = options_.credentials,
        .self = {.rank = options_.rank, .generation = result.generation, .channel_id = {}}};
    auto payloads =
        FetchPayloads(addresses->alternatives.front(), handshake, options_.size, deadline);
    if (payloads) return payloads;
    if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
    return Fail(Error(payloads.error().code(),
                      "rank {} cannot get the addresses of the job from rank {} on {}: {}",
                      options_.rank, parent, info->host, payloads.error().message())
                    .WithReason(ErrorReason::kUnreachable, RankSet::Of(parent)));
  }

  Status FormHost() {
    const int first = options_.rank - options_.local_rank;
    HostGroupOptions host{.rank = options_.local_rank,
                          .size = options_.local_size,
                          .rendezvous = infos_[static_cast<std::size_t>(first)].rendezvous,
                          .key = options_.credentials.key,
                          .listen_fd = endpoint_.fd.get(),
                          .tunables = infos_[0].tunables,
                          .timeout = options_.timeouts.start,
                          .commit = commit_};
    Result<HostGroup> formed = FormHostGroup(host);
    if (!formed) {
      return Error(formed.error(), "on host {}, whose first rank is {}: {}", group_.HostOf(first),
                   first, formed.error().message());
    }
    for (PeerSocket& peer : formed->peers) peer.rank += first;
    group_.host = std::move(*formed);
    return Status::Ok();
  }

  const JobGroupOptions& options_;
  const Commit commit_;
  const TimePoint deadline_;
  SecurityMode data_ = SecurityMode::kTls;
  std::string offer_;
  std::string rack_;
  LocalListener endpoint_;
  std::vector<RankInfo> infos_;
  JobGroup group_;
};

}  // namespace

JobGroup JobGroup::OnOneHost(HostGroup group) {
  JobGroup job;
  job.layout = HostLayout({group.board->size()});
  job.host = std::move(group);
  return job;
}

Result<JobGroup> FormJobGroup(const JobGroupOptions& options, Commit commit) {
  return GroupBuilder(options, commit).Run();
}

}  // namespace hora
