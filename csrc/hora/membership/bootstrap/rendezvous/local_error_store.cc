#include "hora/membership/bootstrap/rendezvous/local_error_store.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <string_view>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/net/socket/io.h"

namespace hora::bootstrap {
namespace {

// A process with one of these names runs the ranks of exactly one job or job step.
constexpr std::string_view kSingleJobDaemons[] = {"slurmstepd", "orted",          "mpirun",
                                                  "mpiexec",    "mpirun.openmpi", "mpiexec.openmpi",
                                                  "orterun",    "prterun"};

UniqueFd OpenFifo(const std::string& path, int access) {
  return UniqueFd(open(path.c_str(), access | O_NONBLOCK | O_NOFOLLOW | O_CLOEXEC));
}

// Removes the FIFOs that killed ranks of other jobs have left. A sibling may be about to open
// `own`.
void RemoveUnusedFifos(const std::string& directory, const std::string& own) {
  for (const std::string& path : ListDirectory(directory, "local-*.fifo")) {
    if (path != own && !OpenFifo(path, O_WRONLY).valid() && errno == ENXIO) unlink(path.c_str());
  }
}

}  // namespace

int SingleJobDaemon(const std::vector<Ancestor>& ancestors) {
  for (const Ancestor& process : ancestors) {
    if (process.name == "prte" || process.name == "prted") break;  // these may serve several jobs
    if (std::ranges::count(kSingleJobDaemons, process.name) > 0 ||
        process.name.starts_with("hydra_")) {
      return process.pid;
    }
  }
  return 0;
}

LocalErrorStore::LocalErrorStore(int parent_pid, const std::string& attempt,
                                 const std::string& root) {
  if (parent_pid <= 1) return;
  cancelled_ = UniqueFd(eventfd(0, EFD_CLOEXEC));
  if (!cancelled_.valid()) return;
  const std::string parent =
      fmt::format("{}/{}/{}/{}", MachineId(), parent_pid, StartTicks(parent_pid), attempt);
  const std::string name = fmt::format("local-{:016x}", HashCombine(0, parent));
  const std::string directory = fmt::format("{}/hora-{}", root, geteuid());
  fifo_ = fmt::format("{}/{}.fifo", directory, name);
  files_ = FileStore::Open({.job = name, .directory = directory}).value_or(nullptr);
  if (is_enabled()) RemoveUnusedFifos(directory, fifo_);
}

Status LocalErrorStore::CheckSameJob(const std::string& job) {
  const std::string first = is_enabled() ? files_->SetDefault("first", job) : job;
  if (first == job) return Status::Ok();
  return Error(StatusCode::kInvalidArgument,
               "rendezvous mismatch: this rank uses {}, but another rank that the same launcher "
               "started on this host uses {}. All ranks must use the same values",
               job, first);
}

void LocalErrorStore::Clear() {
  if (is_enabled()) files_->Clear();
}

void LocalErrorStore::PublishError(const std::string& message) {
  if (!is_enabled()) return;
  files_->PublishError(message);
  // The FIFO exists only while a rank waits. A writer that also reads cannot receive SIGPIPE.
  if (const UniqueFd fifo = OpenFifo(fifo_, O_RDWR); fifo.valid()) {
    [[maybe_unused]] const ssize_t written = write(fifo.get(), "!", 1);
  }
}

std::string LocalErrorStore::PublishedError() {
  return is_enabled() ? files_->PublishedError() : "";
}

std::string LocalErrorStore::WaitForError() {
  if (!is_enabled() || IsReady(cancelled_.get(), POLLIN)) return "";
  mkfifo(fifo_.c_str(), 0600);  // a sibling may have created it
  const UniqueFd fifo = OpenFifo(fifo_, O_RDWR);
  if (fifo.valid() && PublishedError().empty()) {
    std::array<pollfd, 2> events{{{fifo.get(), POLLIN, 0}, {cancelled_.get(), POLLIN, 0}}};
    int ready = 0;
    do {
      ready = poll(events.data(), events.size(), PollTimeoutMs(TimePoint::max()));
    } while (ready == 0 || (ready < 0 && errno == EINTR));
  }
  unlink(fifo_.c_str());  // all ranks have joined, or the job has failed
  return IsReady(cancelled_.get(), POLLIN) ? "" : PublishedError();
}

void LocalErrorStore::CancelWait() {
  if (is_enabled()) eventfd_write(cancelled_.get(), 1);
}

}  // namespace hora::bootstrap
