#include "cuda_simulator/exchange.h"

#include <filesystem>
#include <fstream>
#include <utility>

#include "cuda_simulator/doorbell.h"
#include "cuda_simulator/report.h"

namespace cuda_simulator {

Exchange::Exchange(std::string key, std::string signature, int self, int participants)
    : key_(std::move(key)),
      signature_(std::move(signature)),
      self_(self),
      payloads_(participants) {}

std::string Exchange::PathOf(int from, int to) const {
  return SharedPath(Concat("message.", key_, ".", from, ".", to));
}

// Each receiver gets a link to the complete file, and removes it.
void Exchange::Send(std::string payload) {
  const std::string path = PathOf(self_, self_);
  std::ofstream file(path, std::ios::binary);
  file.exceptions(std::ios::failbit | std::ios::badbit);
  file << ProcessName() << '\n' << signature_ << '\n' << payload;
  file.close();
  for (int to = 0; to < std::ssize(payloads_); ++to) {
    if (to != self_) std::filesystem::create_hard_link(path, PathOf(self_, to));
  }
  std::filesystem::remove(path);
  payloads_[self_] = std::move(payload);
  RingDoorbell();
}

bool Exchange::Receive() {
  for (int from = 0; from < std::ssize(payloads_); ++from) {
    if (payloads_[from]) continue;
    const std::string path = PathOf(from, self_);
    std::ifstream file(path, std::ios::binary);
    if (!file) return false;
    std::string sender, signature;
    std::getline(std::getline(file, sender), signature);
    std::string& payload =
        payloads_[from].emplace(std::filesystem::file_size(path) - file.tellg(), 0);
    file.read(payload.data(), std::ssize(payload));
    std::filesystem::remove(path);
    if (signature != signature_ && !std::exchange(has_mismatch_, true)) {
      ReportViolation("mismatch",
                      Concat(signature_, " is matched with ", signature, " of ", sender));
    }
  }
  return true;
}

}  // namespace cuda_simulator
