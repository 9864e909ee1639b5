// Generated names for unnamed operations.
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <string>
#include <string_view>

namespace hora {

// Generates names such as "allreduce.noname.3", so that the n-th unnamed operation of a kind and
// process set matches the n-th one on every other rank. Names repeat after 256, which lets unnamed
// operations hit the response cache. TensorQueue defers an operation whose generated name is in
// use. Not thread-safe.
class NameRing {
 public:
  // Each pair of an operation and a tag needs its own ring.
  explicit NameRing(std::string_view operation, std::string_view tag = "noname");

 private:
  friend class AutoName;

  std::size_t After(std::size_t index) const { return (index + 1) % names_.size(); }

  std::array<std::string, 256> names_;
  std::size_t next_ = 0;
};

// Reserves the next name of a ring.
class AutoName {
 public:
  explicit AutoName(std::shared_ptr<NameRing> ring);
  // Unless Commit was called, releases the name, because the other ranks never saw the operation.
  // The name stays used if a later one has already been reserved.
  ~AutoName();
  AutoName(const AutoName&) = delete;
  AutoName& operator=(const AutoName&) = delete;

  const std::string& text() const { return ring_->names_[index_]; }
  void Commit() { is_committed_ = true; }  // call after a successful submission

 private:
  const std::shared_ptr<NameRing> ring_;
  const std::size_t index_;
  bool is_committed_ = false;
};

}  // namespace hora
