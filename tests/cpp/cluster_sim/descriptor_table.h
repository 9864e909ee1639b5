// The sockets, eventfds and epoll instances of the simulated processes.
#pragma once

#include <sys/epoll.h>

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "cluster_sim/socket_network.h"
#include "scheduler/scheduler.h"

namespace hora::sim {

// The state behind the system calls that system_calls.cc replaces. Descriptors are never reused,
// and differ from real ones such as the memfd of a board. At most one instance exists.
class DescriptorTable {
 public:
  // Exactly one of `socket`, `counter` and `interests` is set.
  struct File {
    Process* owner = nullptr;
    std::shared_ptr<Socket> socket;
    std::optional<std::uint64_t> counter;                 // an eventfd
    std::optional<std::map<int, epoll_event>> interests;  // a level-triggered epoll instance
  };

  explicit DescriptorTable(Scheduler& scheduler);
  ~DescriptorTable();

  static DescriptorTable& Instance();
  static bool IsSimulated(int fd) { return fd >= kFirstDescriptor; }

  Scheduler& scheduler() { return scheduler_; }
  SocketNetwork& network() { return network_; }
  std::string& log() { return log_; }  // what the processes have written to stderr

  // These methods act for the calling process, which must own `fd`.
  int Add(File file);
  File& Find(int fd);
  void Close(int fd);
  // Waits until count() is positive or the timeout has passed. Returns the last count.
  int AwaitEvents(int timeout_ms, const std::function<int()>& count);

  // Returns the events of `fd` that are wanted or always reported; 0 if `fd` is closed.
  std::uint32_t Events(int fd, std::uint32_t wanted) const;
  // Ends the process and closes its descriptors, as SIGKILL and _exit do.
  void Kill(Process& process);

 private:
  static constexpr int kFirstDescriptor = 1 << 24;

  void Close(std::unique_ptr<File>& file);

  Scheduler& scheduler_;
  SocketNetwork network_;
  std::vector<std::unique_ptr<File>> files_;  // by fd - kFirstDescriptor; null if closed
  std::string log_;
};

}  // namespace hora::sim
