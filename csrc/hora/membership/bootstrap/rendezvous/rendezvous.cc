#include "hora/membership/bootstrap/rendezvous/rendezvous.h"

#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <map>
#include <numeric>
#include <thread>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/processes.h"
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

// As in Gloo, this host resolves its own name, which in a container only it can do. Returns "" if
// the name has no address that other hosts can reach.
std::string AddressOfThisHost() {
  for (const auto& address : ResolveHost(HostName()).value_or(std::vector<SocketAddress>())) {
    if (IsUsableByOtherHosts(address)) return address.HostToString();
  }
  return "";
}

// Starts the store server, which prefers the configured interface, or else the route to `peer`.
Result<std::unique_ptr<HostedStore>> HostStoreFor(const std::string& peer,
                                                  const JobCredentials& credentials,
                                                  const Environment& environment) {
  const std::vector<std::string> interfaces = ConfiguredInterfaces(environment);
  const Result<SocketAddress> address = ChooseServerAddress(interfaces, peer);
  return address ? HostedStore::Start(*address, credentials, interfaces) : Fail(address.error());
}

// Returns whether the launcher has given every rank a local rank, numbering them host by host.
bool HasLocalRanks(const std::vector<RankRecord>& records) {
  int next = 0;
  for (const RankRecord& record : records) {
    if (record.local_rank != next || record.local_size <= next) return false;
    if (next > 0 && record.host != (&record - 1)->host) return false;
    if (++next == record.local_size) next = 0;
  }
  return next == 0;
}

// Sets `sizes` and `hosts`, and returns the record of the first rank of each run.
std::vector<RankRecord> FindRuns(const std::vector<RankRecord>& records, JobDescription& job) {
  const bool has_local_ranks = HasLocalRanks(records);
  std::vector<RankRecord> firsts;
  std::map<std::string, int> hosts;
  for (const RankRecord& record : records) {
    if (firsts.empty() ||
        (has_local_ranks ? record.local_rank == 0 : record.host != firsts.back().host)) {
      firsts.push_back(record);
      job.sizes.push_back(0);
      job.hosts.push_back(hosts.emplace(record.host, hosts.size()).first->second);
    }
    ++job.sizes.back();
  }
  if (has_local_ranks || hosts.size() == firsts.size()) job.hosts.clear();
  return firsts;
}

// Returns why the ranks cannot form a job, or "".
std::string FindMismatch(const std::vector<RankRecord>& records, const RankRecord& own,
                         bool may_replace_key) {
  for (const RankRecord& record : records) {
    if (record.size != own.size) {
      return fmt::format(
          "world size mismatch: rank {} on {} was started as one of {} ranks, rank 0 as one of {}. "
          "All ranks must use the same size and the same version of hora",
          record.rank, record.host_name, record.size, own.size);
    }
    if (record.key_check != own.key_check && !may_replace_key) {
      return fmt::format(
          "job key mismatch: the key of rank {} on {} differs from rank 0's{}. Give all ranks the "
          "same key, or set HORA_SECRET_FILE to the same file, or a copy of it, on all hosts",
          record.rank, record.host_name,
          record.key_check.empty() || own.key_check.empty() ? ", because only one of them has a key"
                                                            : "");
    }
  }
  return "";
}

// Every rank reads the lists of a job description, so they are encoded as pairs of a first value
// and a count. The values of a pair grow by `step`.
std::vector<int> EncodeProgressions(const std::vector<int>& values, int step) {
  std::vector<int> pairs;
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (i == 0 || values[i] != values[i - 1] + step) pairs.insert(pairs.end(), {values[i], 0});
    ++pairs.back();
  }
  return pairs;
}

// Returns false if the field is absent or malformed, or describes more than kMaxSize values.
bool ReadProgressions(const JsonObject& json, std::string_view name, int step,
                      std::vector<int>& values) {
  std::vector<int> pairs;
  if (!json.Read(name, pairs) || pairs.size() % 2 != 0) return false;
  for (std::size_t pair = 0; pair < pairs.size(); pair += 2) {
    const int first = pairs[pair];
    const int count = pairs[pair + 1];
    if (first < 0 || first > kMaxSize || count < 1 || count > kMaxSize - std::ssize(values)) {
      return false;
    }
    for (int i = 0; i < count; ++i) values.push_back(first + i * step);
  }
  return true;
}

}  // namespace

std::string JobDescription::ToJson() const {
  JsonObject json;
  json.Set("job_id", job_id).Set("name", rendezvous).Set("store", store);
  json.Set("size_runs", EncodeProgressions(sizes, /*step=*/0));
  json.Set("host_runs", EncodeProgressions(hosts, /*step=*/1));
  if (!key.empty()) json.Set("key", key);
  return json.Set("check", key_check).ToString();
}

Result<JobDescription> JobDescription::FromJson(std::string_view text) {
  const std::optional<JsonObject> json = JsonObject::Parse(text);
  JobDescription job;
  if (json && json->Read("job_id", job.job_id) && json->Read("name", job.rendezvous) &&
      json->Read("store", job.store) &&
      ReadProgressions(*json, "size_runs", /*step=*/0, job.sizes) &&
      json->Read("check", job.key_check) &&
      ReadProgressions(*json, "host_runs", /*step=*/1, job.hosts) && !job.sizes.empty() &&
      std::ranges::min(job.sizes) > 0 &&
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
  const Result<JobDescription> job = topology.rank == 0
                                         ? GatherAndReply(*own, key)
                                         : store().Request(*own).and_then(JobDescription::FromJson);
  if (!job) return Fail(job.error());
  return MakeBootstrap(topology, *job, key);
}

Status Rendezvous::PublishFailure(int rank, const Status& error) {
  store().PublishError(InitFailureMessage(error.message(), rank));
  return error;
}

Result<RankRecord> Rendezvous::OwnRecord(const RankTopology& topology,
                                         const std::optional<JobKey>& key) {
  const Result<std::string> key_check = key ? KeyCheckOf(*key) : "";
  if (!key_check) return Fail(key_check.error());
  std::string address = options_.address;
  // The TCP store of torchrun knows the address, and the resolver may be slow.
  if (address.empty() && !topology.IsSingleHost() && options_.launcher != "torchrun")
    address = AddressOfThisHost();
  return RankRecord{.rank = topology.rank,
                    .size = topology.size,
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
Result<JobDescription> Rendezvous::GatherAndReply(const RankRecord& own,
                                                  const std::optional<JobKey>& key) {
  const Result<std::vector<RankRecord>> records = store().Gather(own);
  if (!records) return Fail(records.error());
  JobDescription job;
  job.job_id = RandomName();
  const std::vector<RankRecord> runs = FindRuns(*records, job);
  // With a flat backend, the ranks use the network even on a single host.
  const bool is_flat = ValueOf(options_.environment, "HORA_BACKEND").starts_with("flat-");
  const bool is_local = runs.size() == 1 && !is_flat;
  // The members of a torch.distributed group may have the keys of different jobs. A new key is
  // safe, because the Unix socket admits only processes of the same user.
  const bool may_replace_key = is_local && options_.launcher == "c10d" && SecretFile().empty();
  if (const std::string mismatch = FindMismatch(*records, own, may_replace_key);
      !mismatch.empty()) {
    return Fail(Abort(mismatch));
  }
  const bool is_key_new =
      !key || std::ranges::count(*records, own.key_check, &RankRecord::key_check) < own.size;
  const JobKey job_key = is_key_new ? NewJobKey() : *key;
  if (is_key_new) job.key = KeyToHex(job_key);
  const Result<std::string> key_check = KeyCheckOf(job_key);
  if (!key_check) return Fail(Abort(key_check.error().message()));
  job.key_check = *key_check;
  Status status = is_local ? OpenListener(own.size, job) : OpenStoreServer(runs, job_key, job);
  if (status.ok()) status = store().Reply(job.ToJson());
  if (!status.ok()) return Fail(status);
  return job;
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
  // With several runs on a host, the last run may be on rank 0's.
  const auto is_remote = [&](const RankRecord& run) { return run.host != hosts[0].host; };
  const auto remote = std::find_if(hosts.rbegin(), hosts.rend(), is_remote);
  const RankRecord& last = remote == hosts.rend() ? hosts.back() : *remote;
  // A host that reaches MASTER_ADDR through a forwarded port reports its loopback address.
  const bool is_forwarded = last.host_name != hosts[0].host_name &&
                            (last.address.starts_with("127.") || last.address == "::1");
  const std::string& last_host =
      last.address.empty() || is_forwarded ? last.host_name : last.address;
  auto server = HostStoreFor(hosts.size() == 1 ? kLoopback : last_host,
                             {.job_id = job.job_id, .key = key}, options_.environment);
  if (!server) return Abort("rank 0 cannot open the job's store: " + server.error().message());
  server_ = std::move(*server);
  job.store = server_->address();
  if (!job.key.empty() && options_.launcher == "torchrun" && hosts.size() > 1) {
    std::fputs(
        "hora: the job key is sent through the store at MASTER_PORT, where anyone who can reach "
        "that port can read it; set HORA_SECRET_FILE on all hosts to use your own key\n",
        stderr);
  }
  if (options_.launcher != "c10d") {  // a script may create many c10d groups
    const int count =
        job.hosts.empty() ? static_cast<int>(hosts.size()) : std::ranges::max(job.hosts) + 1;
    std::string where =
        count > 1 ? fmt::format("{} ranks on {} hosts", last.size, count) : "one host";
    if (!job.hosts.empty()) {
      where += " (only consecutive ranks share memory; prefer srun -m block, mpirun --map-by slot)";
    }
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

// Rank 0 has compared the keys and sizes, so this fails only if the store was tampered with.
Result<Bootstrap> Rendezvous::MakeBootstrap(const RankTopology& topology, const JobDescription& job,
                                            const std::optional<JobKey>& key) const {
  const bool may_replace_key =
      options_.launcher == "c10d" && job.store.empty() && SecretFile().empty();
  const std::optional<JobKey> verified =
      key && (job.key.empty() || !may_replace_key) ? key : KeyFromHex(job.key);
  const std::vector<int> runs = HostsOfRanks(job.sizes);
  if (!verified || KeyCheckOf(*verified) != job.key_check || std::ssize(runs) != topology.size) {
    return Fail(Error(
        StatusCode::kInvalidArgument,
        "job key mismatch: the reply of rank 0 does not fit the key or the size of rank {}. Set "
        "HORA_SECRET_FILE to the same file, or a copy of it, on all hosts",
        topology.rank));
  }
  return Bootstrap{
      .topology = PlaceRank(topology.rank, runs),
      .endpoint = {job.rendezvous, job.store, {.job_id = job.job_id, .key = *verified}},
      .listen_fd = listener_.get(),
      .interfaces = job.store.empty() ? Names() : ConfiguredInterfaces(options_.environment),
      .launcher = options_.launcher,
      .hosts = job.hosts.empty() ? job.hosts : HostsOfRanks(job.sizes, job.hosts)};
}

std::string Rendezvous::SecretFile() const {
  return ValueOf(options_.environment, kSecretFileVariable);
}

}  // namespace hora::bootstrap
