// The transport of the simulated NCCL: one file per message, in the shared directory.
#pragma once

#include <optional>
#include <string>
#include <vector>

namespace cuda_simulator {

// An all-to-all exchange of one message among the participants of an NCCL call. It owns the
// messages that it has received. No method blocks. The caller holds the simulator's lock.
class Exchange {
 public:
  // `key` identifies the call in all processes. `signature` has the arguments that must match.
  Exchange(std::string key, std::string signature, int self, int participants);

  const std::string& key() const { return key_; }
  const std::string& signature() const { return signature_; }
  // Returns another exchange among the same participants.
  Exchange Derive(const std::string& name) const {
    return {key_ + "." + name, name, self_, static_cast<int>(payloads_.size())};
  }

  void Send(std::string payload);
  // Returns true once all messages have arrived. Reports the signatures that differ.
  bool Receive();
  bool has_mismatch() const { return has_mismatch_; }
  const std::string& payload(int participant) const { return *payloads_[participant]; }

 private:
  std::string PathOf(int from, int to) const;

  std::string key_, signature_;
  int self_;
  std::vector<std::optional<std::string>> payloads_;
  bool has_mismatch_ = false;
};

}  // namespace cuda_simulator
