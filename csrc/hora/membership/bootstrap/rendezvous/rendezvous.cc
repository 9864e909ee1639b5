#include "hora/membership/bootstrap/rendezvous/rendezvous.h"

#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <map>
#include <numeric>
#include <set>
#include <thread>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/secrets.h"
#include "hora/membership/job_group.h"
#include "hora/membership/local/local_listener.h"
#include "hora/net/socket/address.h"
#include "hora/net/socket/network_interface.h"

namespace hora::bootstrap {
namespace {

constexpr char kLoopback[] = "127.0.0.1";
constexpr Duration kLingerAfterAbort = std::chrono::seconds(1);

Result<std::string> KeyCheckOf(const JobKey& key) { return Fingerprint(key, "hora job check"); }

// Returns the addresses of `host`, at least one. Blocks on the resolver.
Result<std::vector<SocketAddress>> ResolveHost(const std::string& host) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  std::vector<SocketAddress> addresses;
  const int error = getaddrinfo(host.c_str(), nullptr, &hints, &found);
  for (const addrinfo* each = found; each != nullptr; each = each->ai_next) {
    if (const Result<SocketAddress> address =
            SocketAddress::From(each->ai_addr, each->ai_addrlen)) {
      addresses.push_back(*address);
    }
  }
  if (found != nullptr) freeaddrinfo(found);
  if (!addresses.empty()) return addresses;
  return Fail(Error(StatusCode::kInvalidArgument, "{}: cannot resolve this host name ({})", host,
                    gai_strerror(error)));
}

bool IsLinkLocalAddress(const SocketAddress& address) {
  if (address.family() == AF_INET) return address.ToString().starts_with("169.254.");
  return IN6_IS_ADDR_LINKLOCAL(&reinterpret_cast<const sockaddr_in6*>(address.data())->sin6_addr);
}

// As in Gloo, this host resolves its own name, which in a container only it can do. Returns "" if
// the name has no address that other hosts can reach.
std::string AddressOfThisHost() {
  const Result<std::vector<SocketAddress>> addresses = ResolveHost(HostName());
  if (!addresses) return "";
  for (const SocketAddress& address : *addresses) {
    if (!address.IsLoopback() && !IsLinkLocalAddress(address)) return address.HostToString();
  }
  return "";
}

std::vector<std::string> ConfiguredInterfaces(const Environment& environment) {
  std::string text = ValueOf(environment, "HORA_NETWORK_INTERFACES");
  std::erase_if(text, [](char each) { return std::strchr(" \t\r\n", each); });
  std::vector<std::string> interfaces = Split(text, ',');
  std::erase(interfaces, "");
  return interfaces;
}

// Starts the store server on the configured interface, or else on the route to `peer`.
Result<std::unique_ptr<HostedStore>> HostStoreFor(const std::string& peer,
                                                  const JobCredentials& credentials,
                                                  const Environment& environment) {
  const std::vector<std::string> interfaces = ConfiguredInterfaces(environment);
  const Result<std::vector<SocketAddress>> towards =
      ResolveHost(interfaces.empty() ? peer : kLoopback);
  if (!towards) return Fail(towards.error());
  const Result<SocketAddress> address = ChooseAddress(interfaces, towards->front());
  if (!address) return Fail(address.error());
  Result<std::unique_ptr<HostedStore>> server = HostedStore::Start(*address, credentials);
  if (server) return server;
  return Fail(Error(server.error(), "the job's store cannot listen on {}: {}", address->ToString(),
                    server.error().message()));
}

}  // namespace

std::string JobDescription::ToJson() const {
  JsonObject json;
  json.Set("job_id", job_id).Set("name", rendezvous).Set("store", store).Set("sizes", sizes);
  if (!key.empty()) json.Set("key", key);
  return json.Set("check", key_check).SetBool("replaces_keys", replaces_keys).ToString();
}

Result<JobDescription> JobDescription::FromJson(std::string_view text) {
  const std::optional<JsonObject> json = JsonObject::Parse(text);
  JobDescription job;
  if (json && json->Read("job_id", job.job_id) && json->Read("name", job.rendezvous) &&
      json->Read("store", job.store) && json->Read("sizes", job.sizes) &&
      json->Read("check", job.key_check) && json->Read("replaces_keys", job.replaces_keys) &&
      !job.sizes.empty() && std::ranges::min(job.sizes) > 0 &&
      std::accumulate(job.sizes.begin(), job.sizes.end(), std::int64_t{0}) <= kMaxSize) {
    json->Read("key", job.key);
    return job;
  }
  return Fail(Status(StatusCode::kInvalidArgument,
                     "invalid rendezvous data from rank 0: use one hora version on all ranks"));
}

Rendezvous::Rendezvous(RendezvousOptions options) : options_(std::move(options)) {}

Result<Bootstrap> Rendezvous::Run(const RankTopology& topology, std::optional<JobKey> key) {
  RaiseDescriptorLimit(topology.size);
  if (const std::string path = SecretFile(); !path.empty()) {
    const Result<JobKey> secret = ReadSecretFile(path);
    if (!secret) return Fail(PublishFailure(topology.rank, secret.error()));
    key = *secret;
  }
  const Result<RankRecord> own = OwnRecord(topology, key);
  if (!own) return Fail(PublishFailure(topology.rank, own.error()));
  const Result<JobDescription> job =
      topology.rank == 0 ? GatherAndReply(topology, *own, key)
                         : store().Request(*own, topology.size).and_then(JobDescription::FromJson);
  if (!job) return Fail(job.error());
  Result<Bootstrap> bootstrap = MakeBootstrap(topology, *job, key);
  if (!bootstrap) return Fail(PublishFailure(topology.rank, bootstrap.error()));
  StartWatcher(*bootstrap);
  return bootstrap;
}

Status Rendezvous::PublishFailure(int rank, const Status& error) {
  store().PublishError(InitFailureMessage(error.message(), rank));
  return error;
}

void Rendezvous::Finish() {
  StopWatching();
  store().Clear();
  options_.local_errors->Clear();
}

Result<RankRecord> Rendezvous::OwnRecord(const RankTopology& topology,
                                         const std::optional<JobKey>& key) {
  const Result<std::string> key_check = key ? KeyCheckOf(*key) : "";
  if (!key_check) return Fail(key_check.error());
  std::string address;
  if (topology.local_rank == 0 && !topology.IsSingleHost()) {
    address = store().LocalAddress();
    if (address.empty()) address = AddressOfThisHost();
  }
  return RankRecord{.rank = topology.rank,
                    .local_rank = topology.local_rank,
                    .local_size = topology.local_size,
                    .host = options_.host,
                    .host_name = HostName(),
                    .address = address,
                    .key_check = *key_check,
                    .user = geteuid(),
                    .version = options_.version};
}

// Opens the listener or the store server on rank 0, and publishes the job description.
Result<JobDescription> Rendezvous::GatherAndReply(const RankTopology& topology,
                                                  const RankRecord& own,
                                                  const std::optional<JobKey>& key) {
  const Result<std::vector<RankRecord>> records = store().Gather(own, topology.size);
  if (!records) return Fail(records.error());
  const Result<std::vector<RankRecord>> hosts =
      topology.IsSingleHost() ? std::vector{own} : FindHosts(topology, *records);
  if (!hosts) return Fail(hosts.error());
  JobDescription job;
  job.job_id = RandomName();
  for (const RankRecord& host : *hosts) job.sizes.push_back(host.local_size);
  job.replaces_keys = hosts->size() == 1 && MayReplaceKey(*records);
  const bool is_key_new = !key || job.replaces_keys;
  const JobKey job_key = is_key_new ? NewJobKey() : *key;
  if (is_key_new) job.key = KeyToHex(job_key);
  const Result<std::string> key_check = KeyCheckOf(job_key);
  if (!key_check) return Fail(Abort(key_check.error().message()));
  job.key_check = *key_check;
  Status status = hosts->size() == 1 && !NeedsStoreServer() ? OpenListener(topology.size, job)
                                                            : OpenStoreServer(*hosts, job_key, job);
  if (status.ok()) status = store().Reply(job.ToJson());
  if (!status.ok()) return Fail(status);
  return job;
}

// Returns the record of each host's first rank, with local_size filled in.
Result<std::vector<RankRecord>> Rendezvous::FindHosts(const RankTopology& topology,
                                                      const std::vector<RankRecord>& records) {
  std::map<std::string, int> counts;
  for (const RankRecord& record : records) ++counts[record.host];
  std::vector<RankRecord> hosts;
  std::set<std::string> seen;
  std::int64_t next_rank = 0;
  bool is_consecutive = true;
  for (const RankRecord& record : records) {
    const bool is_new_host = seen.insert(record.host).second;
    if (record.local_size > 0 ? record.local_rank != 0 : !is_new_host) continue;
    RankRecord& host = hosts.emplace_back(record);
    if (host.local_size == 0) host.local_size = counts[host.host];
    is_consecutive = is_consecutive && host.rank == next_rank;
    next_rank += host.local_size;
  }
  if (is_consecutive && next_rank == topology.size) return hosts;
  std::vector<std::string> layout;
  for (const RankRecord& host : hosts) {
    layout.push_back(
        fmt::format("{} has {} from rank {}", host.host_name, host.local_size, host.rank));
  }
  return Fail(Abort(fmt::format("ranks must be numbered host by host ({}): {}", StrJoin(layout),
                                options_.numbering_hint)));
}

// Returns whether the ranks of a single host have different job keys and may use a new one. That is
// safe because the Unix socket admits only processes of the same user.
bool Rendezvous::MayReplaceKey(const std::vector<RankRecord>& records) const {
  if (NeedsStoreServer() || !SecretFile().empty()) return false;
  return std::ranges::any_of(
      records, [&](const RankRecord& record) { return record.key_check != records[0].key_check; });
}

Status Rendezvous::OpenListener(int size, JobDescription& job) {
  Result<LocalListener> listener = LocalListener::Open(size);
  if (!listener) return Abort("rank 0 " + listener.error().message());
  job.rendezvous = listener->name;
  listener_ = std::move(listener->fd);
  return Status::Ok();
}

Status Rendezvous::OpenStoreServer(const std::vector<RankRecord>& hosts, const JobKey& key,
                                   JobDescription& job) {
  const RankRecord& last = hosts.back();
  const std::string& last_host = last.address.empty() ? last.host_name : last.address;
  auto server = HostStoreFor(hosts.size() == 1 ? kLoopback : last_host,
                             {.job_id = job.job_id, .key = key}, options_.environment);
  if (!server) return Abort("rank 0 cannot open the job's store: " + server.error().message());
  server_ = std::move(*server);
  job.store = server_->address();
  if (!job.key.empty() && options_.launcher == "torchrun" && hosts.size() > 1) {
    std::fputs(
        "hora: the job key is sent through torchrun's store, where anyone who can reach "
        "MASTER_PORT can read it; set HORA_SECRET_FILE on all hosts to use your own key\n",
        stderr);
  }
  if (options_.launcher != "c10d") {  // a script may create many c10d groups
    const std::string where =
        hosts.size() > 1
            ? fmt::format("{} ranks on {} hosts", last.rank + last.local_size, hosts.size())
            : "one host";
    std::fprintf(stderr, "hora: %s; the store listens on %s\n", where.c_str(), job.store.c_str());
  }
  return Status::Ok();
}

// Publishes an error of the whole job and returns it.
Status Rendezvous::Abort(const std::string& message) {
  store().PublishError(message);
  // The store may exit with this process, before the other ranks read it.
  std::this_thread::sleep_for(kLingerAfterAbort);
  return PeerReportedError(message);
}

Result<JobKey> Rendezvous::VerifiedKey(const JobDescription& job, std::optional<JobKey> key) const {
  const std::string path = SecretFile();
  if (!key || (job.replaces_keys && path.empty())) key = KeyFromHex(job.key);
  if (!key) {
    return Fail(Status(StatusCode::kInvalidArgument,
                       "rank 0 has a job key from HORA_SECRET_FILE or horarun, but this rank has "
                       "none: set HORA_SECRET_FILE on all ranks"));
  }
  const Result<std::string> key_check = KeyCheckOf(*key);
  if (!key_check) return Fail(key_check.error());
  if (*key_check == job.key_check) return *key;  // the fingerprints are public
  return Fail(Error(StatusCode::kInvalidArgument,
                    "job key mismatch: the key from {} differs from rank 0's. Set HORA_SECRET_FILE "
                    "to the same file, or a copy of it, on all hosts",
                    path.empty() ? "horarun" : "HORA_SECRET_FILE=" + path));
}

// Validates rank 0's job description against this rank's key and topology.
Result<Bootstrap> Rendezvous::MakeBootstrap(const RankTopology& topology, const JobDescription& job,
                                            const std::optional<JobKey>& key) const {
  const Result<JobKey> verified = VerifiedKey(job, key);
  if (!verified) return Fail(verified.error());
  const HostLayout layout(job.sizes);
  if (layout.size() != topology.size) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "world size mismatch: rank {} was started as one of {} ranks, rank 0 as one "
                      "of {}. All ranks must use the same size",
                      topology.rank, topology.size, layout.size()));
  }
  const RankTopology expected = PlaceRank(topology.rank, layout);
  if (topology.local_size > 0 &&
      (topology.local_rank != expected.local_rank || topology.local_size != expected.local_size)) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "ranks must be numbered host by host: rank {} is local rank {} of {}, but "
                      "should be {} of {}: {}",
                      topology.rank, topology.local_rank, topology.local_size, expected.local_rank,
                      expected.local_size, options_.numbering_hint));
  }
  return Bootstrap{
      .topology = expected,
      .endpoint = {job.rendezvous, job.store, {.job_id = job.job_id, .key = *verified}},
      .listen_fd = listener_.get(),
      .interfaces = job.store.empty() ? Names() : ConfiguredInterfaces(options_.environment),
      .launcher = options_.launcher};
}

// The ranks now wait at the endpoint and no longer read the store. Rank 0 watches it for all of
// them; the others watch only the errors of their own host.
void Rendezvous::StartWatcher(const Bootstrap& bootstrap) {
  std::vector<std::shared_ptr<ErrorSource>> sources;
  if (options_.local_errors->is_enabled()) sources.push_back(options_.local_errors);
  if (bootstrap.topology.rank == 0) sources.push_back(options_.store);
  watcher_ = std::make_unique<ErrorWatcher>(bootstrap, sources, [store = options_.store] {
    store->PublishedError();  // forwards a local error, so that late ranks find it
    store->Clear();
  });
}

std::string Rendezvous::SecretFile() const {
  return ValueOf(options_.environment, kSecretFileVariable);
}

// Returns whether the ranks use the network even on a single host.
bool Rendezvous::NeedsStoreServer() const {
  return ValueOf(options_.environment, "HORA_BACKEND").starts_with("flat-");
}

}  // namespace hora::bootstrap
