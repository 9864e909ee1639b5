#include "hora/engine/rank_report.h"

#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <deque>
#include <map>
#include <memory>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/mutex.h"
#include "hora/engine/engine.h"
#include "hora/engine/stall_log.h"
#include "hora/membership/job_group.h"
#include "hora/observe/main_thread_calls.h"
#include "hora/observe/time_account.h"
#include "hora/observe/timeline_format.h"

namespace hora {
namespace {

// These limits keep the reports of a large job small.
constexpr std::size_t kMaxReportedOperations = 64;
constexpr std::size_t kMaxReportedRanks = 16;
constexpr Duration kTimeoutRecordLifetime = std::chrono::seconds(3);

struct TimeTotals {
  TimePoint now{};
  Duration blocked{};
  Duration waiting{};
  Duration transferring{};

  static TimeTotals Read() {
    const ProcessAccount& account = ProcessAccount::Instance();
    const TimePoint time = Now();
    return {time, account.blocked.Total(time), Duration(account.waiting.load()),
            Duration(account.transferring.load())};
  }
};

// The operations of a set at the moment of a timeout.
struct TimeoutRecord {
  const ProcessSet* set;  // only compared
  TimePoint time;
  std::string operations;  // a JSON list
};

// The totals of an engine's links, soon after an interval of the CallHistory has begun.
struct LinkSample {
  std::uint64_t interval;
  std::vector<LinkTotals> links;
};

struct ReportedEngines {
  struct Entry {
    const Engine* engine;
    bool is_group;
    std::deque<LinkSample> link_samples;
  };

  // Never destroyed. A forked child gets a new object, because a thread may hold the mutex.
  static ReportedEngines& Instance() {
    static ReportedEngines* instance = [] {
      pthread_atfork(nullptr, nullptr, [] {
        instance = new ReportedEngines();
        ProcessAccount::Instance().blocked.Reset();
        std::construct_at(&ProcessAccount::Instance().history);
        std::construct_at(&MainThreadCalls::Instance());
      });
      return new ReportedEngines();
    }();
    return *instance;
  }

  std::atomic<bool> has_fixed_shares{false};
  Mutex mutex;  // held while an engine is read
  std::vector<Entry> entries HORA_GUARDED_BY(mutex);
  TimeTotals start HORA_GUARDED_BY(mutex);
  Mutex timeouts_mutex;  // acquired last
  std::vector<TimeoutRecord> timeouts HORA_GUARDED_BY(timeouts_mutex);
};

// Runs on a thread that has waited for an operation, and therefore does not wait for a report.
void SampleLinks() {
  ReportedEngines& engines = ReportedEngines::Instance();
  if (!engines.mutex.try_lock()) return ProcessAccount::Instance().is_sample_due.store(true);
  const MutexLock lock(engines.mutex, std::adopt_lock);
  for (auto& [engine, is_group, samples] : engines.entries) {
    if (engine->own_network() == nullptr) continue;
    samples.push_back({ProcessAccount::Instance().history.interval(),
                       engine->own_network()->group().transport->Received()});
    if (samples.size() > CallHistory::kIntervals) samples.pop_front();
  }
}

double InSeconds(Duration duration) { return Seconds(std::max(duration, Duration::zero())); }

std::string JsonString(std::string_view text) { return fmt::format("\"{}\"", JsonEscaped(text)); }

std::string JsonList(const std::vector<std::string>& items) {
  return fmt::format("[{}]", StrJoin(items));
}

// Returns the global ranks as half-open ranges, in the order of `ranks`.
std::string JsonRanges(const RankSet& ranks, const RankMap& global_ranks) {
  std::vector<std::pair<int, int>> ranges;
  for (const int rank : ranks.ranks()) {
    const int global = global_ranks.Of(rank);
    if (ranges.empty() || ranges.back().second != global) ranges.emplace_back(global, global);
    ++ranges.back().second;
  }
  std::vector<std::string> items;
  for (const auto& [begin, end] : ranges) items.push_back(fmt::format("[{},{}]", begin, end));
  return JsonList(items);
}

std::string TimedOutOperations(const ProcessSet& set, TimePoint now) {
  ReportedEngines& engines = ReportedEngines::Instance();
  const MutexLock lock(engines.timeouts_mutex);
  const auto found = std::ranges::find(engines.timeouts, &set, &TimeoutRecord::set);
  const bool is_recent =
      found != engines.timeouts.end() && now < found->time + kTimeoutRecordLifetime;
  return is_recent ? found->operations : "[]";
}

// Writes the parts of one report.
class ReportWriter {
 public:
  // The recent past begins with the interval `recent` of the CallHistory.
  ReportWriter(TimePoint now, bool is_complete, std::uint64_t recent = 0)
      : now_(now), is_complete_(is_complete), recent_(recent) {}

  void AddGroup(ProcessSet& set, bool is_group);
  void AddLinks(const Engine& engine, const std::deque<LinkSample>& samples);
  // Returns a JSON list of the pending operations, or of only `message`, and their full count.
  std::pair<std::string, std::size_t> PendingOf(ProcessSet& set, const Handle* message = nullptr);

  const std::vector<std::string>& groups() const { return groups_; }
  const std::vector<std::string>& links() const { return links_; }
  // Returns the time for which a thread has been waiting for ranks that have not arrived yet.
  Duration present_wait() const { return present_wait_; }

 private:
  struct Operation {
    std::string name;
    std::string_view kind;
    TimePoint since;
    std::string waiting_for;
    std::uint64_t call = 0;
    std::string peer = "null";
    std::string tag = "null";
  };
  using ByAge = std::multimap<TimePoint, std::string>;

  void AddOperation(const Operation& operation, const OperationTimes& times, ByAge& pending);
  std::size_t AddCollectives(ProcessSet& set, ByAge& pending);
  std::size_t AddMessages(const ProcessSet& set, const Handle* only, ByAge& pending);
  std::string WaitsOf(const std::vector<WaitTable::Row>& rows, const RankMap& global_ranks) const;
  std::string RecentWaitsOf(const ProcessSet& set) const;

  const TimePoint now_;
  const bool is_complete_;
  const std::uint64_t recent_;
  std::vector<std::string> groups_;
  std::vector<std::string> links_;
  Duration present_wait_{};
};

void ReportWriter::AddOperation(const Operation& operation, const OperationTimes& times,
                                ByAge& pending) {
  const bool is_agreed = times.is_agreed.load();
  const char* const waiter = times.is_awaited_by_main_thread.load() ? R"("main")"
                             : times.awaited.is_set()               ? R"("other")"
                                                                    : "null";
  if (!is_agreed) present_wait_ = std::max(present_wait_, times.AwaitedUntil(now_));
  // The age of an awaited operation tells the analysis how long the rank may have been blocked.
  const TimePoint since = times.awaited.is_set()
                              ? std::max(operation.since, times.EarliestStallStart())
                              : operation.since;
  pending.emplace(
      operation.since,
      fmt::format(R"({{"name":{},"kind":"{}","call":{},"age_s":{:.6f},"waiter":{},)"
                  R"("waited_s":{:.6f},"has_started":{},"waiting_for":{},"peer":{},"tag":{}}})",
                  JsonString(operation.name), operation.kind, operation.call,
                  InSeconds(now_ - since), waiter, InSeconds(times.AwaitedUntil(now_)), is_agreed,
                  is_agreed ? "[]" : operation.waiting_for, operation.peer, operation.tag));
}

std::size_t ReportWriter::AddCollectives(ProcessSet& set, ByAge& pending) {
  const std::vector<PendingOperation> all = set.queue().Pending();
  std::size_t count = 0;
  for (const PendingOperation& each : all) {
    const OperationTimes& times = each.handle->times();
    const bool is_essential = each.kind == OpKind::kJoin || times.awaited.is_set();
    if (++count > kMaxReportedOperations && !is_essential) continue;
    AddOperation({.name = each.call == 0 ? each.name : set.calls().Describe(each.name, each.call),
                  .kind = ToString(each.kind),
                  .since = each.since,
                  .waiting_for = JsonRanges(each.missing, set.global_ranks()),
                  .call = each.call},
                 times, pending);
  }
  return count;
}

// The handle of such an operation is usually done, and the thread that waits for it is unknown.
std::string DeviceOperation(const DeviceLane::Stall& stall) {
  return fmt::format(
      R"({{"name":"operation on the GPU","kind":"gpu","call":0,"age_s":{0:.6f},"waiter":"other",)"
      R"("waited_s":{0:.6f},"has_started":true,"waiting_for":[],"peer":null,"tag":null}})",
      InSeconds(stall.waited));
}

std::size_t ReportWriter::AddMessages(const ProcessSet& set, const Handle* only, ByAge& pending) {
  std::size_t count = 0;
  set.p2p().ForEachPending([&](bool is_send, int peer, int tag, const OperationTimes& times) {
    if (only != nullptr && &only->times() != &times) return;
    if (++count > kMaxReportedOperations && !times.awaited.is_set()) return;
    const bool is_any = peer == Mailbox::kAnyRank;
    RankSet peers = is_any ? RankSet::AllOf(set.size()) : RankSet::Of(peer);
    peers.Remove(set.rank());
    const std::string global = is_any ? "null" : std::to_string(set.global_ranks().Of(peer));
    AddOperation({.name = fmt::format("{} {}, tag {}", is_send ? "send to" : "recv from",
                                      is_any ? "any rank" : "rank " + global, tag),
                  .kind = is_send ? "send" : "recv",
                  .since = times.created,
                  .waiting_for = JsonRanges(peers, set.global_ranks()),
                  .peer = global,
                  .tag = std::to_string(tag)},
                 times, pending);
  });
  return count;
}

std::pair<std::string, std::size_t> ReportWriter::PendingOf(ProcessSet& set,
                                                            const Handle* message) {
  ByAge by_age;
  std::size_t count = message == nullptr ? AddCollectives(set, by_age) : 0;
  count += AddMessages(set, message, by_age);
  if (const auto stall = set.device_stall(); stall && !stall->has_timed_out && message == nullptr) {
    by_age.emplace(now_ - stall->waited, DeviceOperation(*stall));
    ++count;
  }
  std::vector<std::string> pending;
  for (auto& [since, text] : by_age) pending.push_back(std::move(text));
  return {JsonList(pending), count};
}

std::string ReportWriter::WaitsOf(const std::vector<WaitTable::Row>& rows,
                                  const RankMap& global_ranks) const {
  std::vector<std::string> items;
  for (const WaitTable::Row& row : rows) {
    if (items.size() == kMaxReportedRanks && !is_complete_) break;
    items.push_back(fmt::format(R"({{"rank":{},"count":{},"seconds":{:.6f},"longest_s":{:.6f}}})",
                                global_ranks.Of(row.rank), row.count, InSeconds(row.total),
                                InSeconds(row.longest)));
  }
  return JsonList(items);
}

std::string ReportWriter::RecentWaitsOf(const ProcessSet& set) const {
  const WaitTable::Recent collectives = set.account().collectives().Since(recent_);
  return fmt::format(R"({{"calls":{},"waited_for":{},"waited_for_messages":{}}})",
                     collectives.count, WaitsOf(collectives.rows, set.global_ranks()),
                     WaitsOf(set.account().messages().Since(recent_).rows, set.global_ranks()));
}

void ReportWriter::AddGroup(ProcessSet& set, bool is_group) {
  GroupLabels labels = set.labels();
  if (!is_group) labels.name = fmt::format("process set {}", set.id());
  std::uint64_t members = 0;
  for (int rank = 0; rank < set.size(); ++rank) {
    members = HashCombine(members, static_cast<std::uint64_t>(set.global_ranks().Of(rank)));
  }
  // A call that is issued meanwhile is then pending, and does not seem to have completed.
  const std::uint64_t issued = set.calls().last();
  const auto [pending, pending_count] = PendingOf(set);
  std::string timed_out = TimedOutOperations(set, now_);
  // The script may get this error before the set has failed, or long after.
  if (const auto stall = set.device_stall(); stall && stall->has_timed_out) {
    timed_out.insert(1, DeviceOperation(*stall) + (timed_out == "[]" ? "" : ","));
  }
  const GroupAccount& account = set.account();
  Duration waiting{};
  const std::vector<WaitTable::Row> collectives = account.collectives().Rows();
  const std::vector<WaitTable::Row> messages = account.messages().Rows();
  for (const WaitTable::Row& row : collectives) waiting += row.total;
  for (const WaitTable::Row& row : messages) waiting += row.total;
  groups_.push_back(fmt::format(
      R"({{"key":{},"name":{},"desc":{},"process_set":{},"ranks":{},"calls_issued":{},)"
      R"("has_failed":{},"pending_count":{},"pending":{},"timed_out":{},"calls":{},)"
      R"("waiting_s":{:.6f},"transferring_s":{:.6f},"waited_for":{},"waited_for_messages":{},)"
      R"("recent":{},"gpu_backend":{}}})",
      JsonString(fmt::format("{}/{:x}", labels.name, members)), JsonString(labels.name),
      JsonString(labels.desc), is_group ? "null" : std::to_string(set.id()),
      JsonRanges(RankSet::AllOf(set.size()), set.global_ranks()), issued, !set.status().ok(),
      pending_count, pending, timed_out, account.calls(), InSeconds(waiting),
      InSeconds(account.transferring()), WaitsOf(collectives, set.global_ranks()),
      WaitsOf(messages, set.global_ranks()), RecentWaitsOf(set),
      JsonString(labels.torch_nccl_route.empty() ? set.gpu_backend() : labels.torch_nccl_route)));
}

void ReportWriter::AddLinks(const Engine& engine, const std::deque<LinkSample>& samples) {
  if (engine.own_network() == nullptr) return;
  const JobGroup& job = engine.own_network()->group();
  const int own_host = job.layout.host_of(engine.topology().rank);
  const std::vector<LinkTotals> links = job.transport->Received();
  // Without a sample, no thread has waited in the recent past, so no transfer has cost time.
  const auto sample = std::ranges::lower_bound(samples, recent_, {}, &LinkSample::interval);
  std::map<int, LinkTotals> earlier;
  for (const LinkTotals& link : sample == samples.end() ? links : sample->links) {
    earlier[link.peer] = link;
  }
  for (const LinkTotals& link : links) {
    if (job.layout.host_of(link.peer) == own_host) continue;
    const LinkTotals& before = earlier[link.peer];
    links_.push_back(fmt::format(
        R"({{"rank":{},"host":{},"messages":{},"bytes":{},"seconds":{:.6f},)"
        R"("recent":[{},{},{:.6f}]}})",
        engine.global().global_ranks().Of(link.peer), JsonString(job.HostOf(link.peer)),
        link.messages, link.bytes, InSeconds(link.busy), link.messages - before.messages,
        link.bytes - before.bytes, InSeconds(link.busy - before.busy)));
  }
}

std::string RackOf(const Engine& engine) {
  const JobGroup& job = engine.own_network()->group();
  const std::vector<int> racks = job.racks.Of({job.layout.host_of(engine.topology().rank)});
  if (racks.empty()) return "null";
  const std::vector<std::string>& names = job.racks.names;
  return fmt::format(
      R"({{"number":{},"label":{}}})", racks[0],
      names.empty() ? "null" : JsonString(names[static_cast<std::size_t>(racks[0])]));
}

// Returns the keys that divide the time from `start` to `end`.
std::string TimeKeys(const TimeTotals& start, const TimeTotals& end, Duration present_wait) {
  const Duration elapsed = end.now - start.now;
  const Duration blocked = std::min(end.blocked - start.blocked, elapsed);
  const Duration waiting = std::min(end.waiting - start.waiting + present_wait, blocked);
  return fmt::format(R"("elapsed_s":{:.6f},"waiting_s":{:.6f},"transferring_s":{:.6f})",
                     InSeconds(elapsed), InSeconds(waiting), InSeconds(blocked - waiting));
}

std::string RecentPastOf(const CallHistory::Summary& calls, const TimeTotals& end,
                         Duration present_wait) {
  const CallHistory::Mark& recent = calls.recent;
  return fmt::format(
      R"({{{},"calls":{},"earlier_calls":{},"earlier_s":{:.6f},"idle_s":{:.6f},)"
      R"("step_pause_s":{:.6f},"longest_pause_s":{:.6f},"longest_pause_of_run_s":{:.6f}}})",
      TimeKeys({recent.time, recent.blocked, recent.waiting}, end, present_wait),
      calls.calls - recent.calls, recent.calls - calls.first.calls,
      InSeconds(recent.time - calls.first.time), InSeconds(end.now - calls.last_call),
      InSeconds(calls.step_pause), InSeconds(calls.longest_recent_pause),
      InSeconds(calls.longest_pause));
}

// Returns null unless both the main thread and a background thread have made calls.
std::string MainThreadOf(TimePoint now) {
  const MainThreadCalls& main = MainThreadCalls::Instance();
  if (main.turns.load() == 0 && !main.is_background_last.load()) return "null";
  const CallHistory::Summary calls = main.history.Read(now);
  if (calls.calls == 0) return "null";
  return fmt::format(R"({{"turns":{},"recent":{}}})", main.turns.load(),
                     RecentPastOf(calls, {.now = now}, {}));
}

void RemoveFromReport(const Engine& engine) {
  ReportedEngines& engines = ReportedEngines::Instance();
  const MutexLock lock(engines.mutex);
  std::erase_if(engines.entries, [&](const auto& entry) { return entry.engine == &engine; });
}

}  // namespace

void AddToReport(Engine& engine, bool is_group) {
  engine.OnDelete(&RemoveFromReport);
  StallCallbacks::Instance().before_timeout.store([](ProcessSet& set) { RecordTimeout(set); });
  ReportedEngines& engines = ReportedEngines::Instance();
  const MutexLock lock(engines.mutex);
  if (engines.entries.empty()) {
    engines.start = TimeTotals::Read();
    ProcessAccount& account = ProcessAccount::Instance();
    account.history.Start(engines.start.now, engines.start.blocked, engines.start.waiting);
    MainThreadCalls::Instance().Start(engines.start.now);
    account.sampler.store(SampleLinks);
    const MutexLock timeouts_lock(engines.timeouts_mutex);
    engines.timeouts.clear();
  }
  engines.entries.push_back({&engine, is_group, {}});
}

void RecordTimeout(ProcessSet& set, const Handle* message) {
  const TimePoint now = Now();
  std::string operations = ReportWriter(now, false).PendingOf(set, message).first;
  ReportedEngines& engines = ReportedEngines::Instance();
  const MutexLock lock(engines.timeouts_mutex);
  std::erase_if(engines.timeouts, [&](const TimeoutRecord& each) {
    return each.set == &set || each.time + kTimeoutRecordLifetime <= now;
  });
  engines.timeouts.push_back({&set, now, std::move(operations)});
}

void ReportFixedShares() { ReportedEngines::Instance().has_fixed_shares.store(true); }

std::string ReportOfThisRank(bool is_complete) {
  ReportedEngines& engines = ReportedEngines::Instance();
  const MutexLock lock(engines.mutex);
  const TimeTotals end = TimeTotals::Read();
  const TimeTotals start = engines.entries.empty() ? end : engines.start;
  const CallHistory::Summary calls = ProcessAccount::Instance().history.Read(end.now);
  ReportWriter writer(end.now, is_complete, calls.recent.interval);
  int rank = -1, size = 0;
  std::string rack = "null";
  for (const auto& [engine, is_group, link_samples] : engines.entries) {
    for (const auto& set : engine->Sets()) writer.AddGroup(*set, is_group);
    writer.AddLinks(*engine, link_samples);
    if (engine->topology().size <= size) continue;
    size = engine->topology().size;
    if (engine->own_network() != nullptr) rack = RackOf(*engine);
    rank = engine->global().global_ranks().Of(engine->topology().rank);
  }
  return fmt::format(
      R"({{"rank":{},"size":{},"host":{},"pid":{},{},"is_blocked":{},"total_wait_s":{:.6f},)"
      R"("total_transfer_s":{:.6f},"groups":{},"links":{},"rack":{},"main_thread":{},)"
      R"("has_fixed_shares":{},"recent":{}}})",
      rank, size, JsonString(HostName()), getpid(), TimeKeys(start, end, writer.present_wait()),
      ProcessAccount::Instance().blocked.is_blocked(), InSeconds(end.waiting - start.waiting),
      InSeconds(end.transferring - start.transferring), JsonList(writer.groups()),
      JsonList(writer.links()), rack, MainThreadOf(end.now), engines.has_fixed_shares.load(),
      engines.entries.empty() ? "null" : RecentPastOf(calls, end, writer.present_wait()));
}

}  // namespace hora
