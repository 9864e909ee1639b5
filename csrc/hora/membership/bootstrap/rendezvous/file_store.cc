#include "hora/membership/bootstrap/rendezvous/file_store.h"

#include <fcntl.h>
#include <pwd.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <ctime>
#include <functional>
#include <set>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"
#include "hora/base/write_all.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::bootstrap {
namespace {

constexpr char kUseAnother[] = "set HORA_RENDEZVOUS_DIR to use another directory";
constexpr char kReplyKey[] = "meet";
constexpr Duration kFirstPoll = std::chrono::milliseconds(20);
constexpr Duration kMaxPoll = std::chrono::milliseconds(250);
constexpr std::size_t kMaxEntryBytes = 1 << 20;
// An error file outlives its writer, so that late ranks see it.
constexpr std::time_t kErrorLifetimeSeconds = 60;
// The ranks of one job start within about this time on a host.
constexpr std::int64_t kStartSkewMs = 1000;

// The content of a file.
struct FileEntry {
  std::string words;
  std::string machine;             // the writer's MachineId
  int pid = 0;                     // the writer
  std::int64_t started_ticks = 0;  // the writer's StartTicks
  std::int64_t written_ms = 0;     // since the writer's host has booted

  bool IsLocal() const { return machine == MachineId(); }
  // A writer on another host counts as alive.
  bool IsWriterDead() const { return IsLocal() && StartTicks(pid) != started_ticks; }
  // Returns whether the file was written on this host before this process started.
  bool IsFromEarlierJob() const {
    const std::int64_t own_start_ms = StartTicks(getpid()) * 1000 / sysconf(_SC_CLK_TCK);
    return IsLocal() && written_ms < own_start_ms - kStartSkewMs;
  }
};

Status CheckPrivate(const std::string& path, const struct stat& status, mode_t kind) {
  if ((status.st_mode & S_IFMT) != kind) {
    return Error(StatusCode::kInvalidArgument, "{} is not a {}", path,
                 kind == S_IFDIR ? "directory" : "file");
  }
  if (status.st_uid != geteuid()) {
    return Error(StatusCode::kInvalidArgument, "{} belongs to user {}, not to you ({})", path,
                 status.st_uid, geteuid());
  }
  if ((status.st_mode & 077) == 0) return Status::Ok();
  return Error(StatusCode::kInvalidArgument, "{} has mode {:04o}: other users can access it{}",
               path, status.st_mode & 07777,
               (status.st_mode & S_ISVTX) != 0 ? "" : fmt::format(" (chmod go= {})", path));
}

Status MakePrivateDirectory(const std::string& path) {
  for (std::size_t end = path.find('/', 1); end != path.npos; end = path.find('/', end + 1)) {
    mkdir(path.substr(0, end).c_str(), 0777);  // the next calls report a failure
  }
  const int cause = mkdir(path.c_str(), 0700) == 0 ? 0 : errno;
  struct stat status {};
  if (lstat(path.c_str(), &status) != 0) {
    return Error(StatusCode::kInvalidArgument,
                 "{}: {}. The rendezvous needs a directory that all hosts share; {}", path,
                 std::strerror(cause != 0 ? cause : errno), kUseAnother);
  }
  const Status checked = CheckPrivate(path, status, S_IFDIR);
  return checked.ok() ? checked : Error(checked, "{}; {}", checked.message(), kUseAnother);
}

// Returns nullopt if the file does not exist.
Result<std::optional<FileEntry>> ReadEntry(const std::string& path) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_NOFOLLOW | O_CLOEXEC | O_NONBLOCK));
  if (!file.valid() && errno == ENOENT) return std::nullopt;
  struct stat status {};
  if (!file.valid() || fstat(file.get(), &status) != 0) {
    return Fail(Error(StatusCode::kInvalidArgument, "{}: {}", path, std::strerror(errno)));
  }
  if (Status checked = CheckPrivate(path, status, S_IFREG); !checked.ok()) return Fail(checked);
  const std::optional<JsonObject> json = JsonObject::Parse(ReadAtMost(file.get(), kMaxEntryBytes));
  FileEntry entry;
  if (json && json->Read("words", entry.words) && json->Read("machine", entry.machine) &&
      json->Read("pid", entry.pid) && json->Read("started_ticks", entry.started_ticks) &&
      json->Read("written_ms", entry.written_ms)) {
    return entry;
  }
  return Fail(Error(StatusCode::kInvalidArgument,
                    "{} was not written by this version of hora; remove it", path));
}

// Returns nullopt if the file does not exist or its writer is dead.
Result<std::optional<FileEntry>> ReadLiveEntry(const std::string& path) {
  Result<std::optional<FileEntry>> entry = ReadEntry(path);
  if (entry && *entry && (*entry)->IsWriterDead()) return std::nullopt;
  return entry;
}

std::string EncodeEntry(const std::string& words) {
  timespec now{};
  clock_gettime(CLOCK_BOOTTIME, &now);
  JsonObject json;
  json.Set("words", words).Set("machine", MachineId()).Set("pid", getpid());
  json.Set("started_ticks", StartTicks(getpid()));
  return json.Set("written_ms", now.tv_sec * 1000 + now.tv_nsec / 1'000'000).ToString();
}

Status WriteFailed(const std::string& path) {
  return Error(StatusCode::kInvalidArgument, "{}: {}; {}", path, std::strerror(errno), kUseAnother);
}

Status CreatePrivateFile(const std::string& path, std::string_view content) {
  UniqueFd file(open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_NOFOLLOW | O_CLOEXEC, 0600));
  if (!file.valid()) return WriteFailed(path);
  if (!WriteAll(file.get(), std::as_bytes(std::span(content)))) return WriteFailed(path);
  return close(file.Release()) == 0 ? Status::Ok() : WriteFailed(path);
}

// Gives `temporary` the name `path`, unless a live process on this host has written that file.
Status LinkEntry(const std::string& temporary, const std::string& path) {
  // Unlike rename, link fails if the file exists.
  if (link(temporary.c_str(), path.c_str()) == 0) return Status::Ok();
  if (errno != EEXIST) return WriteFailed(temporary);
  const Result<std::optional<FileEntry>> existing = ReadLiveEntry(path);
  if (!existing) return existing.error();
  if (*existing && (*existing)->IsLocal()) {
    return Error(StatusCode::kInvalidArgument,
                 "{} belongs to a job that is starting: two jobs have the same id; set "
                 "HORA_JOB_ID differently for each",
                 path);
  }
  return rename(temporary.c_str(), path.c_str()) == 0 ? Status::Ok() : WriteFailed(temporary);
}

// Returns a new path that matches no reader's pattern.
std::string TemporaryPath(const std::string& directory) {
  return fmt::format("{}/new-{}", directory, RandomName());
}

// Writes a file atomically.
Status WriteEntry(const std::string& directory, const std::string& path, const std::string& words) {
  const std::string temporary = TemporaryPath(directory);
  Status status = CreatePrivateFile(temporary, EncodeEntry(words));
  if (status.ok()) status = LinkEntry(temporary, path);
  unlink(temporary.c_str());
  return status;
}

std::optional<std::time_t> ModificationTime(const std::string& path) {
  struct stat status {};
  if (lstat(path.c_str(), &status) != 0) return std::nullopt;
  return status.st_mtime;
}

// Removes the expired errors of all jobs.
void RemoveStaleFiles(const std::string& directory) {
  const std::vector<std::string> errors = ListDirectory(directory, "*.problem-*");
  if (errors.empty()) return;
  // The file server has its own clock, so take the current time from a new file.
  const std::string probe = TemporaryPath(directory);
  if (!CreatePrivateFile(probe, "").ok()) return;
  const std::time_t now = ModificationTime(probe).value_or(0);
  unlink(probe.c_str());
  for (const std::string& path : errors) {
    if (now - ModificationTime(path).value_or(now) > kErrorLifetimeSeconds) unlink(path.c_str());
  }
}

class FileStore final : public BootstrapStore {
 public:
  explicit FileStore(FileStoreOptions options) : options_(std::move(options)) {}
  ~FileStore() override { Clear(); }

  Result<std::vector<RankRecord>> Gather(const RankRecord& own) override {
    std::vector<RankRecord> records{own};
    const RendezvousMonitor monitor(MonitorOptions(own));
    // Only the monitors of the other ranks read this file.
    const bool has_own_file = WriteEntry(options_.directory, PathOf("rank-0"), own.ToJson()).ok();
    std::set<std::string> read{PathOf("rank-0")};
    std::set<int> arrived{own.rank};
    const auto is_done = [&]() -> Result<bool> {
      for (const std::string& path : ListDirectory(options_.directory, options_.job + ".rank-*")) {
        if (read.contains(path)) continue;
        const Result<std::optional<FileEntry>> entry = ReadLiveEntry(path);
        if (!entry) return Fail(entry.error());
        if (!*entry) continue;
        const Result<RankRecord> record = RankRecord::FromJson((*entry)->words);
        if (!record) return Fail(record.error());
        read.insert(path);
        arrived.insert(record->rank);
        records.push_back(*record);
        if (record->size != own.size) return true;
      }
      return std::ssize(records) >= own.size;
    };
    const Status status =
        WaitUntil(own, is_done, [&] { return DescribeMissingRanks(arrived, own.size); });
    if (has_own_file) unlink(PathOf("rank-0").c_str());
    if (!status.ok()) return Fail(status);
    std::ranges::sort(records, {}, &RankRecord::rank);
    return records;
  }

  Status Reply(const std::string& text) override { return Set(kReplyKey, text); }

  Result<std::string> Request(const RankRecord& own) override {
    const RendezvousMonitor monitor(MonitorOptions(own));
    Status status = Set(fmt::format("rank-{}", own.rank), own.ToJson());
    Result<std::optional<FileEntry>> reply;
    const auto is_done = [&]() -> Result<bool> {
      ListDirectory(options_.directory, "");  // without this, NFS serves its cached lookup for 30 s
      reply = ReadLiveEntry(PathOf(kReplyKey));
      if (!reply) return Fail(reply.error());
      return reply->has_value();
    };
    if (status.ok())
      status = WaitUntil(own, is_done, [] { return "rank 0 has not published an address"; });
    if (!status.ok()) return Fail(status);
    return (*reply)->words;
  }

  // Does nothing in a forked child.
  void Clear() override {
    if (getpid() != owner_pid_) return;
    for (const std::string& path : written_) unlink(path.c_str());
    written_.clear();
  }

  // Writes a file that is valid for a minute. Later jobs on this host ignore it.
  void PublishError(const std::string& message) override {
    (void)WriteEntry(options_.directory, PathOf("problem-" + RandomName()), message);
  }

 private:
  // Fails if a live process on this host has written the file.
  Status Set(const std::string& key, const std::string& value) {
    Status status = WriteEntry(options_.directory, PathOf(key), value);
    if (status.ok()) written_.push_back(PathOf(key));
    return status;
  }

  Status CheckForError() const {
    for (const std::string& path : ListDirectory(options_.directory, options_.job + ".problem-*")) {
      const Result<std::optional<FileEntry>> entry = ReadEntry(path);
      if (!entry) return entry.error();
      if (*entry && !(*entry)->IsFromEarlierJob()) return PeerReportedError((*entry)->words);
    }
    return Status::Ok();
  }

  RendezvousMonitorOptions MonitorOptions(const RankRecord& own) const {
    const auto find_missing = [this, size = own.size]() -> MissingRanks {
      std::string arrived;
      for (const std::string& path : ListDirectory(options_.directory, options_.job + ".rank-*")) {
        if (ReadLiveEntry(path).value_or(std::nullopt))
          arrived += " " + path.substr(path.rfind('-') + 1);
      }
      return RanksMissingFrom(arrived, size);
    };
    return {.rank = own.rank,
            .size = own.size,
            .local_size = own.local_size,
            .address = "the directory " + options_.directory,
            .identity = options_.job,
            .find_missing = find_missing};
  }

  // Polls until `is_done` returns true. `pending` describes the wait.
  Status WaitUntil(const RankRecord& own, const std::function<Result<bool>()>& is_done,
                   const std::function<std::string()>& pending) {
    bool has_warned = false;
    for (Duration interval = kFirstPoll;; interval = std::min(2 * interval, kMaxPoll)) {
      const Result<bool> done = is_done();
      if (!done) return done.error();
      if (*done) return Status::Ok();
      if (Status status = CheckForError(); !status.ok()) return status;
      if (deadline_.HasPassed()) {
        const std::string sharing =
            fmt::format(". Ranks on different hosts must share the directory {}; {}",
                        options_.directory, kUseAnother);
        return Error(StatusCode::kTimeout, "rendezvous timed out after {:g} s: {}. {}{}",
                     Seconds(options_.timeout), pending(), kLateRankAdvice,
                     own.local_size == own.size ? "" : sharing);
      }
      const Duration remaining = deadline_.time() - Now();
      if (options_.timeout - remaining > options_.warn_after && !std::exchange(has_warned, true)) {
        std::fprintf(stderr, "hora: still waiting: %s; timing out in %.0f s\n", pending().c_str(),
                     Seconds(remaining));
      }
      if (Status status = SleepUnlessCancelled(std::min(interval, remaining)); !status.ok()) {
        return status;
      }
    }
  }

  std::string PathOf(const std::string& key) const {
    return fmt::format("{}/{}.{}", options_.directory, options_.job, key);
  }

  const FileStoreOptions options_;
  const int owner_pid_ = getpid();
  RunningDeadline deadline_{Now() + options_.timeout};
  std::vector<std::string> written_;
};

}  // namespace

std::string RendezvousDirectory(const Environment& environment) {
  std::string directory = ValueOf(environment, kRendezvousDirVariable);
  // With such an ending, lstat would follow a symbolic link.
  while (directory.size() > 1 && (directory.ends_with('/') || directory.ends_with("/."))) {
    directory.pop_back();
  }
  if (!directory.empty()) return directory;
  std::string home = ValueOf(environment, "HOME");
  if (home.empty()) home = ValueOf(ProcessEnvironment(), "HOME");
  if (home.empty()) {
    const passwd* const user = getpwuid(getuid());
    home = user == nullptr ? "~" : user->pw_dir;
  }
  if (home.ends_with('/')) home.pop_back();
  return home + "/.cache/hora/jobs";
}

Result<std::shared_ptr<BootstrapStore>> OpenFileStore(FileStoreOptions options) {
  if (Status status = MakePrivateDirectory(options.directory); !status.ok()) return Fail(status);
  RemoveStaleFiles(options.directory);
  return std::make_shared<FileStore>(std::move(options));
}

}  // namespace hora::bootstrap
