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

constexpr std::size_t kNone = 0;  // the length of an empty array

struct PmixProcess {
  char name_space[256];
  std::uint32_t rank;
};
struct PmixValue {
  std::uint16_t type;
  const char* text;
  std::uint64_t rest[2];
};
struct PmixInfo {
  char key[512];
  std::uint32_t flags;
  PmixValue value;  // without a type, it means "true"
};

// The caller must call PMIx_Finalize afterwards.
std::string CallPmix(void* library, const PmiBroadcast& own) {
  constexpr std::uint8_t kGlobalScope = 3;
  constexpr std::uint16_t kString = 3;
  PmixProcess process{};
  if (CallSymbol(library, "PMIx_Init", &process, nullptr, kNone) != 0) return "";
  PmixValue value{kString, own.value.c_str(), {}}, *found = nullptr;
  if (own.rank == 0) CallSymbol(library, "PMIx_Put", kGlobalScope, own.key.c_str(), &value);
  CallSymbol(library, "PMIx_Commit");
  const PmixInfo collect{"pmix.collect", 0, {}};
  process.rank = 0;
  if (CallSymbol(library, "PMIx_Fence", nullptr, kNone, &collect, std::size_t{1}) == 0)
    CallSymbol(library, "PMIx_Get", &process, own.key.c_str(), nullptr, kNone, &found);
  return found != nullptr && found->type == kString ? found->text : "";
}

Answer BroadcastByPmix(const Environment&, const PmiBroadcast& own, RunningDeadline& deadline) {
  const Names names{"libpmix.so", "mca_pmix_pmix"};  // Open MPI 4 may embed PMIx in a component
  void* library = LoadedLibrary(names);
  const auto finalize = [](void* each) { CallSymbol(each, "PMIx_Finalize", nullptr, kNone); };
  if (CallSymbol(library, "PMIx_Initialized") == 1) {  // shares the connection of MPI
    return RunIsolated(false, deadline, [=] {
      const std::string value = CallPmix(library, own);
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
    return CallPmix(library, own);
  };
  return RunIsolated(true, deadline, call, [&] { finalize(library); });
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
