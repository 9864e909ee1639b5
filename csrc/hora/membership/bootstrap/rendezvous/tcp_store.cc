#include "hora/membership/bootstrap/rendezvous/tcp_store.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <map>
#include <optional>
#include <set>
#include <tuple>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/rendezvous/key_value.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora::bootstrap {
namespace {

constexpr Duration kAttemptTimeout = std::chrono::seconds(2);
constexpr Duration kRetryInterval = std::chrono::milliseconds(50);  // no event signals a listener
constexpr Duration kWarnAfter = std::chrono::seconds(2);
// torchrun opens its store before it starts the ranks, so a refused connection is soon final.
constexpr Duration kAgentTimeout = std::chrono::seconds(3);
constexpr std::int64_t kMainLog = 0;

// Connects to the first address of `host` that accepts within `timeout`.
Result<UniqueFd> DialHost(const std::string& host, int port, Duration timeout) {
  const Result<std::vector<SocketAddress>> addresses = ResolveHost(host);
  if (!addresses) return Fail(addresses.error());
  Result<UniqueFd> socket = Fail(Status(StatusCode::kPeerFailed, "the host has no address"));
  for (const SocketAddress& address : *addresses) {
    socket = Dial(address.WithPort(static_cast<std::uint16_t>(port)), Now() + timeout,
                  /*retry_refused=*/false);
    if (socket) break;
  }
  return socket;
}

// An entry of a log.
struct Entry {
  enum Type : int { kNone, kOpen, kRecord, kReply, kError, kTimeout };
  int type = kNone;
  std::string text;
  std::int64_t id = 0;   // the session of a reply or timeout; the first position of an error
  std::string restarts;  // the writer's TORCHELASTIC_RESTART_COUNT
};

// torchrun may keep its store when it restarts the ranks, and its nodes disagree on the number of
// restarts. All data is therefore in logs, which are only appended to.
//
// Rank 0 opens a *session* by an entry in the main log. A rank that reads this entry appends its
// record to the session's log. Rank 0 reads that log, and appends its reply to the main log. So it
// never sees the record of a process that died before the session, and no rank accepts an old
// reply.
//
// python/hora/membership/rendezvous/torch_store.py solves the same problem with *rounds*, because
// a torch.distributed group must use the Store object that PyTorch passes, which may be of any
// class. This class has only an address, and also works without Python and PyTorch.
class TcpStore final : public BootstrapStore {
 public:
  TcpStore(const Environment& environment, std::string host, int port, Duration timeout)
      : host_(std::move(host)),
        port_(port),
        timeout_(timeout),
        has_agent_(ValueOf(environment, "TORCHELASTIC_USE_AGENT_STORE") == "True"),
        rank_(ValueOf(environment, "RANK")),
        restarts_(ValueOf(environment, "TORCHELASTIC_RESTART_COUNT")),
        prefix_("/hora/" + ValueOf(environment, "TORCHELASTIC_RUN_ID")) {
    // When torchrun changes the size, the ranks of the old size may still be running.
    if (has_agent_) prefix_ += "/" + ValueOf(environment, "WORLD_SIZE");
  }
  ~TcpStore() override { Clear(); }

  Result<std::vector<RankRecord>> Gather(const RankRecord& own) override {
    const RendezvousMonitor monitor(MonitorOptions(own));
    if (Status status = Connect(); !status.ok()) return Fail(Explain(own, status));
    std::map<int, RankRecord> records;
    std::set<int> repeated;
    for (std::int64_t position = 0; std::ssize(records) < own.size;) {
      if (position == 0) {
        records = {{own.rank, own}};
        session_ = Append(kMainLog, {Entry::kOpen});
        // The writer of an error has not found this session.
        if (Entry error = Read(kMainLog, session_ - 1); IsNewError(error)) {
          Append(kMainLog, error);
          return Fail(PeerReportedError(error.text));
        }
      }
      const Entry entry = Read(session_, ++position);
      if (!client_->status().ok()) return Fail(Explain(own, client_->status()));
      if (IsNewError(entry)) return Fail(PeerReportedError(entry.text));
      if (entry.type != Entry::kRecord) continue;
      const Result<RankRecord> record = RankRecord::FromJson(entry.text);
      if (!record) return Fail(record.error());
      if (record->size != own.size) return std::vector{own, *record};
      if (records.emplace(record->rank, *record).second) continue;
      position = 0;  // the earlier process may have died, and then misses the next session
      if (repeated.insert(record->rank).second) continue;
      const std::string message =
          fmt::format("two processes have rank {}. Give each process its own rank", record->rank);
      PublishError(message);
      return Fail(PeerReportedError(message));
    }
    if (server_) server_->StopListening();
    std::vector<RankRecord> in_order;
    for (const auto& [rank, record] : records) in_order.push_back(record);
    return in_order;
  }

  Status Reply(const std::string& text) override {
    reply_ = Append(kMainLog, {Entry::kReply, text, session_});
    return client_->status();
  }

  Result<std::string> Request(const RankRecord& record) override {
    RankRecord own = record;
    const RendezvousMonitor monitor(MonitorOptions(own));
    for (std::int64_t position = 0;; ++position) {
      if (!client_) {
        if (Status status = Connect(); !status.ok()) return Fail(Explain(own, status));
        position = std::max<std::int64_t>(1, client_->Add(Key(kMainLog), 0));
        session_ = 0;
      }
      const Entry entry = Read(kMainLog, position);
      if (const Status status = client_->status(); !status.ok()) {
        // Rank 0 may be restarting, or replacing the TCPStore of an earlier group.
        const bool may_retry = status.code() == StatusCode::kPeerFailed && !deadline_.HasPassed();
        if (!may_retry || !SleepUnlessCancelled(kRetryInterval).ok())
          return Fail(Explain(own, status));
        client_.reset();
      } else if (entry.type == Entry::kOpen) {
        session_ = position;
        own.address = LocalAddressOf(client_->fd()).HostToString();
        client_->Append(Key(session_, "ranks"), fmt::format(" {}", own.rank));
        Append(session_, {Entry::kRecord, own.ToJson()});
      } else if (entry.type == Entry::kError) {
        if (IsNewError(entry) || session_ != 0) return Fail(PeerReportedError(entry.text));
      } else if (entry.id == session_ && session_ != 0) {
        client_.reset();
        if (entry.type == Entry::kReply) return entry.text;
        return Fail(Status(StatusCode::kTimeout, entry.text));
      }
    }
  }

  void PublishError(const std::string& message) override {
    if (!client_ && !Connect().ok()) return;
    const std::int64_t position = client_->Add(Key(kMainLog), 1);
    const Entry error{Entry::kError, message, position};
    IsNewError(error);
    Write(kMainLog, position, error);
    // Rank 0 reads only the log of its session.
    if (Read(kMainLog, position - 1).type == Entry::kOpen) Append(position - 1, error);
    // Gives the waiting ranks time to connect before the server stops.
    if (server_ && session_ == 0) (void)SleepUnlessCancelled(kAttemptTimeout / 2);
  }

  void Clear() override {
    if (getpid() != owner_pid_) std::ignore = server_.release();  // its thread does not exist
    // The reply may contain the job key.
    if (getpid() == owner_pid_ && client_ && reply_ != 0 && !server_) Write(kMainLog, reply_, {});
    client_.reset();
    server_.reset();
  }

 private:
  RendezvousMonitorOptions MonitorOptions(const RankRecord& own) const {
    const bool is_server = own.rank == 0 && !has_agent_;
    const auto find_missing = [this, is_server, size = own.size] {
      const std::int64_t session = session_.load();
      return FindMissingAtTcpStore(is_server ? "127.0.0.1" : host_, port_,
                                   session == 0 ? "" : Key(session, "ranks"), size);
    };
    const bool is_ipv6 = host_.find(':') != host_.npos;
    return {.rank = own.rank,
            .size = own.size,
            .local_size = own.local_size,
            .address = fmt::format("{}:{}", is_ipv6 ? "[" + host_ + "]" : host_, port_),
            .find_missing = find_missing};
  }

  // Waits for the server to start.
  Status Connect() {
    client_.reset();
    if (rank_ == "0" && !has_agent_ && !server_ && !ThisProcessListensOn(port_)) {
      auto server = KeyValueServer::Start(port_);
      if (!server)
        return Error(
            server.error(),
            "cannot listen there ({}). Use a free port, and give each process its own rank",
            server.error().message());
      server_ = std::move(*server);
    }
    const char* const owner = has_agent_ ? "torchrun" : "rank 0";
    while (true) {
      Result<UniqueFd> socket = DialHost(server_ ? "127.0.0.1" : host_, port_, kAttemptTimeout);
      if (socket) {
        client_.emplace(std::move(*socket),
                        std::max(deadline_.time(), Now() + kAttemptTimeout / 2));
        return Status::Ok();
      }
      const Status& cause = socket.error();
      deadline_ = RunningDeadline(deadline_.time());  // a slow attempt is not a stop of the process
      const Duration waited = timeout_ - (deadline_.time() - Now());
      const bool is_refused = cause.code() == StatusCode::kPeerFailed;  // see DialError
      const bool is_final = has_agent_ && waited >= kAgentTimeout && is_refused;
      if (deadline_.HasPassed() || is_final) {
        return Error(StatusCode::kTimeout, "cannot connect ({}); is {} running there?",
                     cause.message(), owner);
      }
      if (waited > kWarnAfter && !std::exchange(has_warned_, true)) {
        std::fprintf(stderr,
                     "hora: still waiting for %s at MASTER_ADDR:MASTER_PORT=%s:%d (%s); timing out "
                     "in %.0f s\n",
                     owner, host_.c_str(), port_, cause.message().c_str(),
                     Seconds(timeout_ - waited));
      }
      if (Status status = SleepUnlessCancelled(kRetryInterval); !status.ok()) return status;
    }
  }

  // Returns the error of a wait. On rank 0, also ends the waits of the other ranks.
  Status Explain(const RankRecord& own, const Status& cause) {
    if (Status status = CheckCancelled(); !status.ok()) return status;
    const bool is_timeout = cause.code() == StatusCode::kTimeout;
    std::string text =
        is_timeout && client_ && session_ == 0 ? "rank 0 has not arrived" : cause.message();
    if (is_timeout && client_ && session_ != 0 &&
        Connect().ok()) {  // the old connection is still waiting
      client_->Append(Key(session_, "ranks"), " 0");
      std::set<int> arrived;
      for (const std::string& rank : Split(client_->Get(Key(session_, "ranks")), ' ')) {
        arrived.insert(static_cast<int>(ParseDigits(rank).value_or(0)));
      }
      text = DescribeMissingRanks(arrived, own.size);
    }
    text = fmt::format("rank {} of {} could not rendezvous at MASTER_ADDR:MASTER_PORT={}:{}{}: {}",
                       own.rank, own.size, host_, port_,
                       is_timeout ? fmt::format(" within {:g} s", Seconds(timeout_)) : "", text);
    if (is_timeout) text += fmt::format("{} {}", text.ends_with('?') ? "" : ".", kLateRankAdvice);
    if (own.rank == 0 && client_) Append(kMainLog, {Entry::kTimeout, text, session_});
    return Status(is_timeout ? StatusCode::kTimeout : StatusCode::kPeerFailed, text);
  }

  // Returns whether `entry` is an error that this rank has not seen, even in an earlier process.
  bool IsNewError(const Entry& entry) {
    if (entry.type != Entry::kError) return false;
    const bool is_unseen = client_->Add(Key(entry.id, "seen by " + rank_), 1) == 1;
    const bool is_in_session = session_ != 0 && entry.id > session_;
    return is_unseen && (is_in_session || entry.restarts.empty() || entry.restarts == restarts_);
  }

  std::string Key(std::int64_t log, const std::string& name = "size") const {
    return fmt::format("{}/{}/{}", prefix_, log, name);
  }

  // Returns the position of the new entry. The first is 1.
  std::int64_t Append(std::int64_t log, const Entry& entry) {
    const std::int64_t position = client_->Add(Key(log), 1);
    Write(log, position, entry);
    return position;
  }

  void Write(std::int64_t log, std::int64_t position, const Entry& entry) {
    JsonObject json;
    json.Set("type", entry.type)
        .Set("text", entry.text)
        .Set("id", entry.id)
        .Set("restarts", restarts_);
    client_->Set(Key(log, std::to_string(position)), json.ToString());
  }

  // Blocks until the entry exists. An invalid entry has the type kNone.
  Entry Read(std::int64_t log, std::int64_t position) {
    Entry entry;
    const auto json =
        JsonObject::Parse(position < 1 ? "" : client_->Get(Key(log, std::to_string(position))));
    const bool is_valid = json && json->Read("type", entry.type) &&
                          json->Read("text", entry.text) && json->Read("id", entry.id) &&
                          json->Read("restarts", entry.restarts);
    return is_valid ? entry : Entry();
  }

  const std::string host_;
  const int port_;
  const Duration timeout_;
  const bool has_agent_;
  const std::string rank_, restarts_;
  std::string prefix_;
  const int owner_pid_ = getpid();
  RunningDeadline deadline_{Now() + timeout_};
  bool has_warned_ = false;
  std::unique_ptr<KeyValueServer> server_;
  std::optional<KeyValueClient> client_;
  std::atomic<std::int64_t> session_ = 0;  // the position of the entry that opened it
  std::int64_t reply_ = 0;                 // the position of rank 0's reply
};

}  // namespace

Result<std::shared_ptr<BootstrapStore>> OpenTcpStore(const Environment& environment,
                                                     Duration timeout) {
  const Result<int> port = ReadInt(environment, "MASTER_PORT", 1, 65535);
  if (!port) return Fail(port.error());
  std::string host = ValueOf(environment, "MASTER_ADDR");
  if (host.starts_with('[') && host.ends_with(']')) host = host.substr(1, host.size() - 2);
  if (!host.empty()) return std::make_shared<TcpStore>(environment, host, *port, timeout);
  return Fail(Status(StatusCode::kInvalidArgument,
                     "MASTER_ADDR='' is empty; it must name the host of rank 0"));
}

MissingRanks FindMissingAtTcpStore(const std::string& host, int port, const std::string& key,
                                   int size) {
  Result<UniqueFd> socket = DialHost(host, port, kMissingRanksTimeout);
  if (!socket) return Fail(socket.error());
  KeyValueClient client(std::move(*socket), Now() + kMissingRanksTimeout);
  RankSet missing = RankSet::Of(0);
  if (key.empty()) {
    client.Add("/hora/ping", 0);  // the server of a stopped process accepts connections too
  } else {
    client.Append(key, "");  // Get would wait for a key that no rank has set
    missing = RanksMissingFrom("0 " + client.Get(key), size);
  }
  if (!client.status().ok()) return Fail(client.status());
  return missing;
}

}  // namespace hora::bootstrap
