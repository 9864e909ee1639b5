// The shared-memory transport of the fake NCCL.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace hora::fake_nccl {

// The fields of a message that both ends must agree on. A mismatch hangs, as in NCCL.
struct Header {
  std::uint32_t kind = 0;
  std::uint32_t root = 0;
  std::uint64_t bytes = 0;
  std::uint64_t registered = 0;
  friend bool operator==(const Header&, const Header&) = default;
};

struct Outgoing {
  int peer = 0;
  Header header;
  const std::byte* data = nullptr;
};

struct Incoming {
  int peer = 0;
  Header header;
  std::byte* data = nullptr;
};

// A one-way byte stream. All-zero memory is a valid initial state.
struct Ring {
  static constexpr std::size_t kBytes = 32u << 10;
  std::atomic<std::uint64_t> written;
  std::atomic<std::uint64_t> read;
  std::array<std::byte, kBytes> data;
};

// The shared memory of a communicator, for threads or processes. The first rank creates it, and the
// last rank to join unlinks it.
class SharedRegion {
 public:
  static constexpr int kMaxRanks = 16;

  SharedRegion(std::string name, int rank, int size);
  ~SharedRegion();
  SharedRegion(const SharedRegion&) = delete;
  SharedRegion& operator=(const SharedRegion&) = delete;

  const std::string& name() const { return name_; }
  int rank() const { return rank_; }
  int size() const { return size_; }
  bool complete() const;

  // Transfers all messages, in order per peer. Returns false once `is_aborted` returns true. After
  // a header mismatch, blocks until then.
  bool Exchange(std::vector<Outgoing> out, std::vector<Incoming> in,
                const std::function<bool()>& is_aborted);
  void Wake();  // makes waiters recheck their condition
  // Blocks until `ready` returns true.
  void Await(const std::function<bool()>& ready);

 private:
  struct Area;
  Ring& ring(int from, int to);

  const std::string name_;
  const int rank_;
  const int size_;
  Area* area_ = nullptr;
};

}  // namespace hora::fake_nccl
