#include "cuda_simulator/real_nccl/loader.h"

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>

#include <cerrno>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>

#include "cuda_simulator/real_nccl/stand_ins.h"
#include "cuda_simulator/report.h"

namespace cuda_simulator::real_nccl {
namespace {

constexpr std::size_t kPageBytes = 4096;

[[noreturn]] void FailToLoad(const char* reason) {
  std::fprintf(stderr, "CUDA simulator: cannot load the real NCCL: %s\n", reason);
  std::abort();
}

// --- Machine code for x86-64 ---

std::string Immediate(const void* value) {
  return {reinterpret_cast<const char*>(&value), sizeof(value)};
}

// mov rdi, value
std::string SetFirstArgument(const void* value) { return "\x48\xbf" + Immediate(value); }

// mov r11, function; jmp r11
std::string JumpTo(const void* function) {
  return "\x49\xbb" + Immediate(function) + "\x41\xff\xe3";
}

void WriteCode(char* address, const std::string& code) {
  const std::size_t offset = reinterpret_cast<std::uintptr_t>(address) % kPageBytes;
  if (mprotect(address - offset, offset + code.size(), PROT_READ | PROT_WRITE | PROT_EXEC) != 0) {
    FailToLoad(std::strerror(errno));
  }
  std::memcpy(address, code.data(), code.size());
}

// --- Stand-ins ---

void* StandInFor(const std::string& name);

int GetDriverEntryPoint(const char* name, void** function, unsigned, unsigned long long,
                        cudaDriverEntryPointQueryResult* result) {
  *function = StandInFor(name);
  if (result != nullptr) *result = cudaDriverEntryPointSuccess;
  return 0;
}

int ReportMissing(const char* name) {
  ReportViolation("unimplemented", Concat(name, ", which the real NCCL calls"));
  return cudaErrorNotSupported;
}

void* StandInFor(const std::string& name) {
  static const StandIns* const table = [] {
    auto* const all = new StandIns();
    (*all)["cudaGetDriverEntryPointByVersion"] = AddressOf(GetDriverEntryPoint);
    AddDeviceStandIns(*all);
    AddStreamStandIns(*all);
    AddMemoryStandIns(*all);
    return all;
  }();
  if (table->contains(name)) return table->at(name);
  void* const stub = mmap(nullptr, kPageBytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  WriteCode(static_cast<char*>(stub),
            SetFirstArgument(strdup(name.c_str())) + JumpTo(AddressOf(ReportMissing)));
  return stub;
}

void* Load() {
  const std::string directory = Concat(std::getenv("HORA_PLUGIN_DIRECTORY"), "/real_nccl/");
  // Without RTLD_DEEPBIND, NCCL's calls of its own functions would reach the simulated NCCL.
  void* const library =
      dlopen((directory + "copy.so").c_str(), RTLD_NOW | RTLD_LOCAL | RTLD_DEEPBIND);
  link_map* loaded = nullptr;
  if (library == nullptr || dlinfo(library, RTLD_DI_LINKMAP, &loaded) != 0) FailToLoad(dlerror());
  std::ifstream symbols(directory + "symbols.txt");
  std::uintptr_t offset = 0;
  for (std::string type, name; symbols >> std::hex >> offset >> type >> name;) {
    WriteCode(reinterpret_cast<char*>(loaded->l_addr + offset), JumpTo(StandInFor(name)));
  }
  return library;
}

}  // namespace

void* RealLibrary() {
  static void* const library = Load();
  return library;
}

}  // namespace cuda_simulator::real_nccl
