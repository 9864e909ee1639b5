// A client and a server for a subset of the protocol of PyTorch's TCPStore.
//
// torchrun or torch.distributed may already serve MASTER_PORT, so the ranks must speak their
// protocol. The protocol has no authentication. Integers are in host byte order, as in PyTorch.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <thread>

#include "hora/base/result.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"

namespace hora::bootstrap {

// One connection. After its first error, every method returns an empty value. Not thread-safe.
class KeyValueClient {
 public:
  KeyValueClient(UniqueFd socket, TimePoint deadline);

  // kTimeout after the deadline, the error of a CancellationScope, or kPeerFailed.
  const Status& status() const { return status_; }
  int fd() const { return socket_.get(); }

  void Set(const std::string& key, const std::string& value);
  void Append(const std::string& key, const std::string& value);
  std::int64_t Add(const std::string& key, std::int64_t amount);  // returns the sum
  std::string Get(const std::string& key);                        // blocks until `key` is set

 private:
  void Send(std::string bytes);
  std::string Receive(std::size_t size);
  void Transfer(std::string& bytes, bool is_send);

  UniqueFd socket_;
  RunningDeadline deadline_;
  Status status_;
};

// The data of a server. Accepts untrusted input, and limits its size.
class KeyValueTable {
 public:
  // Executes and removes the complete requests in `input`, up to one that waits for a key. Appends
  // the replies to `output`. Returns false if a request is invalid or exceeds a limit.
  bool Serve(std::string& input, std::string& output);

 private:
  std::map<std::string, std::string, std::less<>> values_;
  std::size_t bytes_ = 0;
};

// Serves a table on all interfaces, like TCPStore, from a thread.
class KeyValueServer {
 public:
  static Result<std::unique_ptr<KeyValueServer>> Start(int port);
  // Gives the clients a second to read their replies and disconnect.
  ~KeyValueServer();

  // Frees the port for torch.distributed. Existing connections keep working.
  void StopListening();

 private:
  explicit KeyValueServer(UniqueFd listener);
  void Run();

  const UniqueFd listener_;
  std::atomic<TimePoint> end_{TimePoint::max()};
  std::jthread thread_;
};

// Returns whether a socket of this process listens on the TCP port.
bool ThisProcessListensOn(int port);

}  // namespace hora::bootstrap
