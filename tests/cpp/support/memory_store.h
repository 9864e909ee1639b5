// An in-memory Store for tests whose ranks are threads of one process.
#pragma once

#include <condition_variable>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "hora/base/format.h"
#include "hora/net/store.h"

namespace hora {

// Thread-safe.
class MemoryStore final : public Store {
 public:
  Result<RendezvousResult> Rendezvous(int rank, int size, const std::string& payload,
                                      TimePoint deadline, std::uint64_t = 0) override {
    std::unique_lock lock(mutex_);
    if (arrived_.empty()) {
      size_ = size;
      mismatch_ = false;
    }
    const std::uint64_t round = round_;
    if (size != size_ || !arrived_.emplace(rank, payload).second) {
      mismatch_ = true;
      arrived_.clear();
      ++round_;
      changed_.notify_all();
    } else if (arrived_.size() == static_cast<std::size_t>(size)) {
      last_.generation += 1;
      last_.payloads.clear();
      for (auto& [of, text] : arrived_) last_.payloads.push_back(std::move(text));
      arrived_.clear();
      ++round_;
      changed_.notify_all();
    }
    if (!changed_.wait_until(lock, deadline, [&] { return round_ != round; })) {
      arrived_.erase(rank);
      return Fail(
          Error(StatusCode::kTimeout, "only {} of {} ranks arrived", arrived_.size() + 1, size));
    }
    if (mismatch_) {
      return Fail(Error(StatusCode::kMismatch, "rank {} arrived twice, or sizes differ", rank));
    }
    return last_;
  }

  Status Set(const std::string& key, const std::string& value) override {
    const std::lock_guard lock(mutex_);
    values_[key] = value;
    changed_.notify_all();
    return Status::Ok();
  }

  Result<std::string> Get(const std::string& key, TimePoint deadline) override {
    std::unique_lock lock(mutex_);
    if (!changed_.wait_until(lock, deadline, [&] { return values_.contains(key); })) {
      return Fail(Error(StatusCode::kTimeout, "timed out waiting for key '{}'", key));
    }
    return values_[key];
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<std::string, std::string> values_;
  std::map<int, std::string> arrived_;  // of the rendezvous in progress
  int size_ = 0;
  std::uint64_t round_ = 0;  // the number of finished rendezvous
  bool mismatch_ = false;    // the last one ended in a mismatch
  RendezvousResult last_;
};

}  // namespace hora
