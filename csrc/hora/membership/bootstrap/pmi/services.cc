#include "hora/membership/bootstrap/pmi/services.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <glob.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/bootstrap/pmi/isolated_call.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/bootstrap/secrets.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/network_interface.h"

namespace hora::bootstrap {
namespace {

using Answer = std::optional<std::string>;  // see PmiService
constexpr int kGlobal =
    RTLD_LAZY | RTLD_GLOBAL;  // the libraries load plugins that need their symbols

// Calls a C function that returns a status. Returns -1 if the library lacks it.
template <class... Arguments>
int CallSymbol(void* library, const std::string& name, Arguments... arguments) {
  void* const symbol = library == nullptr ? nullptr : dlsym(library, name.c_str());
  return symbol == nullptr ? -1 : reinterpret_cast<int (*)(Arguments...)>(symbol)(arguments...);
}

// Returns the first file of a process whose name starts with one of `prefixes`, or "".
std::string MappedLibrary(int pid, const Names& prefixes) {
  const std::string maps = ReadProcFile(fmt::format("/proc/{}/maps", pid)).value_or("");
  for (const std::string& line : Split(maps, '\n')) {
    for (const std::string& prefix : prefixes) {
      if (line.find('/') != line.npos && BaseName(line).starts_with(prefix))
        return line.substr(line.find('/'));
    }
  }
  return "";
}

void* LoadedLibrary(const Names& prefixes) {
  const std::string path = MappedLibrary(getpid(), prefixes);
  return path.empty() ? nullptr : dlopen(path.c_str(), RTLD_LAZY | RTLD_NOLOAD);
}

// The PMI-1 wire protocol of MPICH's mpirun and Flux. MPI shares the socket.

int pmi_socket = -1;  // a duplicate, because MPI_Finalize closes the original

// Sends a command and returns the word after " `field`=" in the reply.
Answer AskPmi(const std::string& command, const std::string& field, RunningDeadline& deadline) {
  const std::string line = "cmd=" + command + "\n";
  if (send(pmi_socket, line.data(), line.size(), MSG_NOSIGNAL) != std::ssize(line)) return "";
  std::string reply = " ";
  for (char next = 0; next != '\n' && reply.size() < 4096; reply += next) {
    if (!AwaitSocket(pmi_socket, POLLIN, deadline)) return std::nullopt;
    if (recv(pmi_socket, &next, 1, MSG_DONTWAIT) != 1) return "";
  }
  const std::size_t found = reply.find(" " + field + "="), start = found + field.size() + 2;
  return found == reply.npos ? "" : reply.substr(start, reply.find_first_of(" \n", start) - start);
}

// mpirun kills the job if a rank exits without this command. It also closes the socket in reply, so
// the command must wait until the exit, and is left to MPI if the program has initialized that.
void FinalizePmi() {
  int uses_mpi = 0;
  CallSymbol(LoadedLibrary({"libmpi.so", "libmpich.so"}), "MPI_Initialized", &uses_mpi);
  RunningDeadline deadline(Now() + kFinalizeTimeout);
  if (uses_mpi == 0) AskPmi("finalize", "cmd", deadline);
}

Answer BroadcastByPmi(const Environment& environment, const PmiBroadcast& own,
                      RunningDeadline& deadline) {
  if (pmi_socket < 0) {
    // If a wrapper has closed the descriptor, its number may now belong to another file.
    const int fd = ReadInt(environment, "PMI_FD", 0, INT32_MAX).value_or(-1);
    ucred peer{};
    socklen_t bytes = sizeof peer;
    getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &bytes);
    const std::vector<Ancestor> ancestors = Ancestors();
    const bool is_hidden = peer.pid <= 1 && peer.uid == geteuid();  // in a PID namespace
    if (!is_hidden && std::ranges::count(ancestors, peer.pid, &Ancestor::pid) == 0) return "";
    pmi_socket = fcntl(fd, F_DUPFD_CLOEXEC, 3);
    static const pid_t owner = getpid();
    std::atexit([] { getpid() == owner ? FinalizePmi() : void(); });
  }
  const Answer greeting = AskPmi("init pmi_version=1 pmi_subversion=1", "rc", deadline);
  if (greeting != "0") return greeting ? "" : greeting;
  const Answer name = AskPmi("get_my_kvsname", "kvsname", deadline);
  const std::string entry = fmt::format("kvsname={} key={}", name.value_or(""), own.key);
  if (own.rank == 0) AskPmi("put " + entry + " value=" + own.value, "rc", deadline);
  if (!AskPmi("barrier_in", "cmd", deadline)) {
    close(std::exchange(pmi_socket, -1));  // without FinalizePmi, mpirun ends the missing ranks too
    return std::nullopt;
  }
  const Answer value = AskPmi("get " + entry, "value", deadline);
  return value == "unknown" ? "" : value;
}

// PMIx, of Open MPI and srun --mpi=pmix. These types have the same layout in PMIx 2 to 6.

constexpr std::size_t kZero = 0, kOne = 1;  // the lengths of arrays

struct PmixProcess {
  char name_space[256];
  std::uint32_t rank;
};
struct PmixValue {
  enum : std::uint16_t { kBool = 1, kString = 3, kUint16 = 13, kUint32 = 14 } type;
  union {
    std::uint32_t number;
    std::uint16_t short_number;
    const char* text;
  };
  std::uint64_t rest[2];
};
struct PmixInfo {
  char key[512];
  std::uint32_t flags = 0;
  PmixValue value{PmixValue::kBool, {0x01010101}, {}};  // true in either byte order
};
struct PmixPublished {
  PmixProcess process;
  char key[512];
  PmixValue value;
};

std::string TextOf(const PmixValue* value) {
  if (value != nullptr && value->type == PmixValue::kString) return value->text;
  if (value != nullptr && value->type == PmixValue::kUint32) return std::to_string(value->number);
  return value && value->type == PmixValue::kUint16 ? std::to_string(value->short_number) : "";
}

// Returns what the local server has for `key`, or "".
std::string GetFromPmix(void* library, const PmixProcess& process, const char* key) {
  const PmixInfo immediate{"pmix.immediate"};
  PmixValue* found = nullptr;
  CallSymbol(library, "PMIx_Get", &process, key, &immediate, kOne, &found);
  return TextOf(found);
}

// The server outlives a program, so the next program of a job script finds its keys. Each rank
// therefore counts its broadcasts there. Those after the first need no fence, which miscounts.
std::string ExchangeByPmix(void* library, PmixProcess process, const PmiBroadcast& own) {
  constexpr std::uint8_t kGlobalScope = 3;
  const auto count = ParseDigits(GetFromPmix(library, process, "hora-count")).value_or(0);
  const PmixValue next{PmixValue::kUint32, {static_cast<std::uint32_t>(count + 1)}, {}};
  CallSymbol(library, "PMIx_Put", kGlobalScope, "hora-count", &next);
  PmixInfo entry{"", 0, {PmixValue::kString, {.text = own.value.c_str()}, {}}};
  PmixPublished published{};
  for (char* const key : {entry.key, published.key})
    fmt::format_to(key, "hora-{}-{}", process.name_space, count);
  if (own.rank == 0) CallSymbol(library, "PMIx_Put", kGlobalScope, entry.key, &entry.value);
  CallSymbol(library, "PMIx_Commit");
  const PmixInfo wait{"pmix.wait"}, collect{"pmix.collect"};
  if (count > 0 && own.rank == 0 && CallSymbol(library, "PMIx_Publish", &entry, kOne) == 0)
    return own.value;
  if (count > 0 && own.rank > 0 &&
      CallSymbol(library, "PMIx_Lookup", &published, kOne, &wait, kOne) == 0)
    return TextOf(&published.value);
  process.rank = 0;
  PmixValue* found = nullptr;
  if (CallSymbol(library, "PMIx_Fence", nullptr, kZero, &collect, kOne) == 0)
    CallSymbol(library, "PMIx_Get", &process, entry.key, nullptr, kZero, &found);
  return TextOf(found);
}

// Connects to the launcher's server, and returns the result of `request`.
Answer AskPmix(RunningDeadline& deadline,
               const std::function<std::string(void* library, PmixProcess self)>& request) {
  const auto ask = [request](void* each) {
    PmixProcess self{};
    return CallSymbol(each, "PMIx_Init", &self, nullptr, kZero) == 0 ? request(each, self) : "";
  };
  const Names names{"libpmix.so", "mca_pmix_pmix"};  // Open MPI 4 may embed PMIx in a component
  void* library = LoadedLibrary(names);
  const auto finalize = [](void* each) { CallSymbol(each, "PMIx_Finalize", nullptr, kZero); };
  if (CallSymbol(library, "PMIx_Initialized") == 1) {  // shares the connection of MPI
    return RunIsolated(false, deadline, [=] {
      const std::string value = ask(library);
      finalize(library);  // the library counts its users
      return value;
    });
  }
  // MPI may connect later, as a second client of this rank. PMIx's shared-memory stores do not
  // support that, and the server miscounts the ranks of a fence once a client has disconnected.
  setenv("PMIX_MCA_gds", "hash", 1);
  const std::vector<Ancestor> ancestors = Ancestors();
  const auto call = [&] {
    library = nullptr;  // that of the launcher's daemon fits the server best
    for (const Ancestor& process : ancestors) {
      const std::string path = library == nullptr ? MappedLibrary(process.pid, names) : "";
      if (!path.empty()) library = dlopen(path.c_str(), kGlobal);
    }
    if (library == nullptr) library = dlopen("libpmix.so.2", kGlobal);
    return ask(library);
  };
  return RunIsolated(true, deadline, call, [&] { finalize(library); });
}

Answer BroadcastByPmix(const Environment&, const PmiBroadcast& own, RunningDeadline& deadline) {
  return AskPmix(deadline, [own](void* library, PmixProcess self) {
    return ExchangeByPmix(library, self, own);
  });
}

// The key-value space that every srun serves, through the library behind Slurm's libpmi.so, which
// is itself an optional package. The socket of --mpi=pmi2 is not used: it accepts only one "init",
// which MPI may need.

struct SlurmSpace {
  const char* name;
  std::uint32_t count;
  const char **keys, **values;
  std::uint16_t* sent;
};
struct SlurmSpaces {
  std::uint16_t host_count;
  void* hosts;
  std::uint16_t count;
  SlurmSpace** spaces;
};

void* OpenSlurmLibrary(const Environment& environment) {
  for (const std::string& bin : Split(ValueOf(environment, "PATH") + ":/usr/bin", ':')) {
    if (!bin.starts_with('/') || access((bin + "/srun").c_str(), X_OK) != 0) continue;
    const std::string pattern = bin + "/../{lib64,lib,lib/*}/slurm{,-wlm}/libslurm_pmi.so";
    glob_t found{};
    if (glob(pattern.c_str(), GLOB_BRACE, nullptr, &found) == 0)
      return dlopen(found.gl_pathv[0], kGlobal);
  }
  return nullptr;
}

std::string CallSlurm(const Environment& environment, const PmiBroadcast& own) {
  void* const library = OpenSlurmLibrary(environment);
  CallSymbol(library, "slurm_init", nullptr);
  // srun connects back to each task, and may be unable to resolve this host's name.
  const auto address = ChooseServerAddress({}, ValueOf(environment, "SLURM_SRUN_COMM_HOST"));
  if (address && !address->IsLoopback())
    setenv("SLURM_PMI_RESP_IFHN", address->HostToString().c_str(), 0);
  // srun accepts entries only from the job's user, but a task accepts the reply from any user of
  // the cluster. A random key proves that the reply is from srun.
  const std::string nonce = RandomName();
  const char *keys[] = {nonce.c_str(), own.key.c_str()}, *values[] = {"1", own.value.c_str()};
  SlurmSpace space{"hora", own.rank == 0 ? 2U : 1U, keys, values, nullptr}, *first = &space;
  SlurmSpaces sent{0, nullptr, 1, &first}, *all = nullptr;
  if (CallSymbol(library, "slurm_pmi_send_kvs_comm_set", &sent, own.rank, own.size) != 0) return "";
  CallSymbol(library, "slurm_pmi_get_kvs_comm_set", &all, own.rank, own.size);
  Environment entries;
  for (int index = 0; all != nullptr && index < all->count; ++index) {
    const SlurmSpace& each = *all->spaces[index];
    for (std::uint32_t at = 0; at < each.count; ++at) entries[each.keys[at]] = each.values[at];
  }
  return entries.contains(nonce) ? ValueOf(entries, own.key) : "";
}

Answer BroadcastBySlurm(const Environment& environment, const PmiBroadcast& own,
                        RunningDeadline& deadline) {
  return RunIsolated(true, deadline, [&] { return CallSlurm(environment, own); });
}

}  // namespace

Environment ReadPmixTopology(Duration timeout) {
  RunningDeadline deadline(Now() + timeout);
  const Answer answer = AskPmix(deadline, [](void* library, PmixProcess process) {
    const std::string local_rank = GetFromPmix(library, process, "pmix.lrank");
    process.rank = UINT32_MAX - 1;  // the whole job
    return fmt::format("{} {} {}", GetFromPmix(library, process, "pmix.job.size"),
                       GetFromPmix(library, process, "pmix.local.size"), local_rank);
  });
  const Names values = Split(answer.value_or("") + "  ", ' ');
  Environment found{
      {"pmix.job.size", values[0]}, {"pmix.local.size", values[1]}, {"pmix.lrank", values[2]}};
  std::erase_if(found, [](const auto& entry) { return entry.second.empty(); });
  return found;
}

std::vector<PmiService> FindPmiServices(const Environment& environment, std::string_view launcher) {
  std::vector<PmiService> services;
  const bool has_pmix = environment.contains("PMIX_RANK");
  if (launcher == "mpich" && environment.contains("PMI_FD")) services.push_back(BroadcastByPmi);
  // Slurm's library listens on a port outside of the range, which a firewall would block.
  if (launcher == "slurm" && environment.contains("SLURM_SRUN_COMM_PORT")) {
    if (ValueOf(environment, "HORA_PORT_RANGE").empty()) services.push_back(BroadcastBySlurm);
    if (services.empty() && !has_pmix && ValueOf(environment, "SLURM_PROCID") == "0")
      std::fputs("hora: HORA_PORT_RANGE needs srun --mpi=pmix or a shared directory\n", stderr);
  }
  if (launcher != "mpich" && has_pmix) services.push_back(BroadcastByPmix);
  return services;
}

}  // namespace hora::bootstrap
