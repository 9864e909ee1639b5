#include "hora/membership/bootstrap/pmi/pmi_store.h"

#include <unistd.h>

#include <cstdio>
#include <tuple>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/pmi/services.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"
#include "hora/membership/bootstrap/secrets.h"
#include "hora/membership/store/client.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/offer.h"

namespace hora::bootstrap {
namespace {

// Each rank sets the key that is its number: rank 0 to the reply, the others to their records. A
// value that starts with "!" is an error.
class PmiStore final : public BootstrapStore {
 public:
  PmiStore(RendezvousMonitorOptions monitor, std::unique_ptr<StoreServer> server,
           std::unique_ptr<Store> client, TimePoint deadline)
      : rank_(monitor.rank),
        monitor_(std::move(monitor)),
        deadline_(deadline),
        server_(std::move(server)),
        client_(std::move(client)) {}
  ~PmiStore() override { Clear(); }

  Result<std::vector<RankRecord>> Gather(const RankRecord& own) override {
    const RendezvousMonitor monitor(monitor_);
    std::vector<RankRecord> records{own};
    while (std::ssize(records) < own.size && records.back().size == own.size) {
      const auto record = Read(static_cast<int>(records.size())).and_then(RankRecord::FromJson);
      if (!record) {
        PublishError(record.error().message());
        return Fail(record.error());
      }
      records.push_back(*record);
    }
    return records;
  }
  Status Reply(const std::string& text) override { return Write(text); }
  Result<std::string> Request(const RankRecord& own) override {
    const RendezvousMonitor monitor(monitor_);
    const Status status = Write(own.ToJson());
    return status.ok() ? Read(0) : Fail(status);
  }
  void PublishError(const std::string& message) override {
    // On rank 0, the other ranks need time to read the error before the server stops.
    if (Write("!" + message).ok() && server_) (void)SleepUnlessCancelled(std::chrono::seconds(1));
  }
  void Clear() override {
    // A forked child has neither the server's thread nor the connection.
    if (getpid() != owner_pid_) std::ignore = std::pair(server_.release(), client_.release());
    client_.reset();
    server_.reset();
  }

 private:
  Status Write(const std::string& text) { return client_->Set(std::to_string(rank_), text); }
  Result<std::string> Read(int rank) {
    const Result<std::string> text = client_->Get(std::to_string(rank), deadline_);
    if (!text && CheckCancelled().ok()) {
      return Fail(Error(text.error(),
                        "rendezvous: rank {} has no answer from rank {} ({}). Check that all hosts "
                        "can reach the host of rank 0. {}",
                        rank_, rank, text.error().message(), kLateRankAdvice));
    }
    return text && text->starts_with('!') ? Fail(PeerReportedError(text->substr(1))) : text;
  }

  const int rank_;
  const RendezvousMonitorOptions monitor_;
  const int owner_pid_ = getpid();
  const TimePoint deadline_;
  std::unique_ptr<StoreServer> server_;
  std::unique_ptr<Store> client_;
};

// Starts the server and returns "SECRET/OFFER".
Result<std::string> StartPmiServer(const Names& interfaces, std::unique_ptr<StoreServer>& server) {
  auto address = ChooseServerAddress(interfaces, /*peer=*/"");
  if (!address) address = ChooseServerAddress(interfaces, "127.0.0.1");
  if (!address) return Fail(address.error());
  const JobKey secret = NewJobKey();
  auto started = StoreServer::Start(*address, {"pmi", secret}, SecurityMode::kTls,
                                    OtherAddresses(interfaces, {*address}));
  if (!started) return Fail(started.error());
  server = std::move(*started);
  const Result<std::string> offer = MakeOffer(server->addresses());
  return offer ? KeyToHex(secret) + "/" + *offer : offer;
}

}  // namespace

Result<std::shared_ptr<BootstrapStore>> OpenPmiStore(
    const Environment& environment, std::string_view launcher, const std::string& job,
    const std::string& rank_variable, const RankTopology& topology, Duration timeout) {
  static int broadcasts = 0;
  static Status abandoned;  // a launcher cannot cancel a barrier, and would count this rank twice
  const std::vector<PmiService> services = FindPmiServices(environment, launcher);
  if (services.empty()) return nullptr;
  if (!abandoned.ok()) return Fail(abandoned);
  RunningDeadline deadline(Now() + timeout);
  std::unique_ptr<StoreServer> server;
  const Result<std::string> own =
      topology.rank == 0 ? StartPmiServer(ConfiguredInterfaces(environment), server) : "";
  const PmiBroadcast broadcast{topology.rank, topology.size, fmt::format("hora-{}", ++broadcasts),
                               own.value_or("failed")};
  std::optional<std::string> value = "";
  RendezvousMonitorOptions options{.rank = topology.rank,
                                   .size = topology.size,
                                   .local_size = topology.local_size,
                                   .address = "the launcher's barrier",
                                   .identity = job,
                                   .rank_variable = rank_variable};
  std::optional<RendezvousMonitor> monitor(std::in_place, options);
  for (const PmiService service : services) {
    if (value == "") value = service(environment, broadcast, deadline);
  }
  if (!value) {
    abandoned = Error(StatusCode::kTimeout,
                      "rendezvous timed out after {:g} s: rank {} has arrived at the launcher's "
                      "barrier, but not all {} ranks have. Every rank must initialize hora; to "
                      "list the missing ranks, set HORA_RENDEZVOUS_DIR to a shared directory. {}",
                      Seconds(timeout), topology.rank, topology.size, kLateRankAdvice);
    return Fail(CheckCancelled().ok() ? abandoned : CheckCancelled());
  }
  if (value->empty() && topology.rank == 0)
    std::fputs("hora: cannot use the launcher's PMI service; using a shared directory\n", stderr);
  if (value->empty()) return nullptr;
  if (!own) return Fail(Error(own.error(), "rank 0 cannot listen: {}", own.error().message()));
  const Names parts = Split(*value, '/');
  const std::optional<JobKey> secret = KeyFromHex(parts[0]);
  if (!secret) return Fail(PeerReportedError("rank 0 cannot listen; its error has the cause"));
  options.address = parts.back();
  options.find_missing = [offer = parts.back(), topology, key = *secret] {
    return FindMissingAtStore(offer, topology.rank, topology.size, {"pmi", key},
                              SecurityMode::kTls);
  };
  monitor.emplace(options);
  auto client = ConnectToStore(parts.back(), topology.rank, {"pmi", *secret}, SecurityMode::kTls,
                               deadline.time());
  if (!client) return Fail(client.error());
  return std::make_shared<PmiStore>(std::move(options), std::move(server), std::move(*client),
                                    deadline.time());
}

}  // namespace hora::bootstrap
