// Information about this process and its ancestors, read from /proc.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace hora::bootstrap {

struct Ancestor {
  int pid = 0;
  std::string name;               // the kernel truncates it to 15 characters
  std::vector<std::string> argv;  // never empty
};

// Returns the process `start`, by default the parent, and then its ancestors. Stops before process
// 1 or an unreadable process.
std::vector<Ancestor> Ancestors(int start);
std::vector<Ancestor> Ancestors();

// Returns the values of the variable `name` in the processes that this process's launcher has
// started on this host. The launcher is the nearest ancestor without the variable.
std::vector<std::string> ValuesInSiblings(const std::string& name);

// Returns the boot id and the PID namespace. Process ids are comparable if these are equal.
// If a sandbox hides the boot id, the host name takes its place.
std::string MachineId();

// Returns an id that is equal for ranks that can share Unix sockets and memory.
std::string HostIdentity();

// Returns the start time of a process in clock ticks since boot, or -1 if it does not exist.
std::int64_t StartTicks(int pid);

// Raises the soft limit on file descriptors if a job of `ranks` ranks may bring this process to
// half of it. Never lowers the limit, and stops at the hard limit.
void RaiseDescriptorLimit(int ranks);

}  // namespace hora::bootstrap
