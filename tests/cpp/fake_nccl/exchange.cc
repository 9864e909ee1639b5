#include "fake_nccl/exchange.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <utility>

#include "hora/base/wait.h"

namespace hora::fake_nccl {

struct SharedRegion::Area {
  std::atomic<int> joined;
  std::atomic<std::uint32_t> bell;  // incremented on every change

  Ring* rings() { return reinterpret_cast<Ring*>(this + 1); }
};

namespace {

// The progress of one message, whose header precedes its payload.
template <class Message>
struct Progress {
  Message message;
  std::uint64_t moved = 0;
  bool started = false;
  bool done() const { return started && moved == message.header.bytes; }
};

std::uint64_t Put(Ring& ring, const void* from, std::uint64_t bytes) {
  const std::uint64_t written = ring.written.load();
  const std::uint64_t space = Ring::kBytes - (written - ring.read.load());
  const std::uint64_t count = std::min(bytes, space);
  const std::uint64_t at = written % Ring::kBytes;
  const std::uint64_t first = std::min<std::uint64_t>(count, Ring::kBytes - at);
  if (first != 0) std::memcpy(ring.data.data() + at, from, first);
  if (count != first) {
    std::memcpy(ring.data.data(), static_cast<const std::byte*>(from) + first, count - first);
  }
  ring.written.store(written + count);
  return count;
}

std::uint64_t Take(Ring& ring, void* to, std::uint64_t bytes) {
  const std::uint64_t read = ring.read.load();
  const std::uint64_t count = std::min(bytes, ring.written.load() - read);
  const std::uint64_t at = read % Ring::kBytes;
  const std::uint64_t first = std::min<std::uint64_t>(count, Ring::kBytes - at);
  if (first != 0) std::memcpy(to, ring.data.data() + at, first);
  if (count != first) {
    std::memcpy(static_cast<std::byte*>(to) + first, ring.data.data(), count - first);
  }
  ring.read.store(read + count);
  return count;
}

bool Advance(Progress<Outgoing>& sending, Ring& ring) {
  const Header& header = sending.message.header;
  if (!sending.started) {
    if (Ring::kBytes - (ring.written.load() - ring.read.load()) < sizeof(header)) return false;
    Put(ring, &header, sizeof(header));
    sending.started = true;
    return true;
  }
  const std::uint64_t moved =
      Put(ring, sending.message.data + sending.moved, header.bytes - sending.moved);
  sending.moved += moved;
  return moved != 0;
}

// Sets `mismatch` if the sender's header differs from the expected one.
bool Advance(Progress<Incoming>& receiving, Ring& ring, bool& mismatch) {
  const Header& header = receiving.message.header;
  if (!receiving.started) {
    Header got;
    if (ring.written.load() - ring.read.load() < sizeof(got)) return false;
    Take(ring, &got, sizeof(got));
    mismatch = mismatch || got != header;
    receiving.started = true;
    return true;
  }
  const std::uint64_t moved =
      Take(ring, receiving.message.data + receiving.moved, header.bytes - receiving.moved);
  receiving.moved += moved;
  return moved != 0;
}

template <class Message>
std::vector<Progress<Message>> Begin(std::vector<Message> messages) {
  std::vector<Progress<Message>> all;
  for (Message& message : messages) all.push_back({std::move(message)});
  return all;
}

// Advances the first unfinished message of each peer. Returns whether any bytes were transferred.
template <class Message, class Step>
bool AdvanceAll(std::vector<Progress<Message>>& all, bool& done, const Step& advance) {
  std::array<bool, SharedRegion::kMaxRanks> busy{};
  bool moved = false;
  for (Progress<Message>& progress : all) {
    bool& peer_is_busy = busy[static_cast<std::size_t>(progress.message.peer)];
    if (peer_is_busy || progress.done()) continue;
    while (!progress.done() && advance(progress)) moved = true;
    peer_is_busy = !progress.done();
    done = done && !peer_is_busy;
  }
  return moved;
}

}  // namespace

SharedRegion::SharedRegion(std::string name, int rank, int size)
    : name_(std::move(name)), rank_(rank), size_(size) {
  const int fd = shm_open(name_.c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
  const std::size_t bytes =
      sizeof(Area) + sizeof(Ring) * static_cast<std::size_t>(size) * static_cast<std::size_t>(size);
  if (fd < 0 || size > kMaxRanks || ftruncate(fd, static_cast<off_t>(bytes)) != 0) {
    std::perror("the fake NCCL cannot make shared memory");
    std::abort();
  }
  void* const memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (memory == MAP_FAILED) std::abort();
  area_ = static_cast<Area*>(memory);
  if (area_->joined.fetch_add(1) + 1 == size) shm_unlink(name_.c_str());
  Wake();
}

SharedRegion::~SharedRegion() {
  if (!complete()) shm_unlink(name_.c_str());
  munmap(area_, sizeof(Area) + sizeof(Ring) * static_cast<std::size_t>(size_) *
                                   static_cast<std::size_t>(size_));
}

bool SharedRegion::complete() const { return area_->joined.load() == size_; }

Ring& SharedRegion::ring(int from, int to) {
  return area_->rings()[static_cast<std::size_t>(from * size_ + to)];
}

void SharedRegion::Wake() {
  area_->bell.fetch_add(1);
  FutexWakeAll(area_->bell);
}

void SharedRegion::Await(const std::function<bool()>& ready) {
  while (true) {
    const std::uint32_t seen = area_->bell.load();
    if (ready()) return;
    FutexWait(area_->bell, seen, SteadyClock::Instance().Now() + std::chrono::milliseconds(200));
  }
}

bool SharedRegion::Exchange(std::vector<Outgoing> out, std::vector<Incoming> in,
                            const std::function<bool()>& is_aborted) {
  auto sending = Begin(std::move(out));
  auto receiving = Begin(std::move(in));
  bool done = false, mismatch = false;
  Await([&] {
    bool moved = true;
    while (moved && !mismatch) {
      done = true;
      const bool sent = AdvanceAll(sending, done, [&](Progress<Outgoing>& progress) {
        return Advance(progress, ring(rank_, progress.message.peer));
      });
      const bool received = AdvanceAll(receiving, done, [&](Progress<Incoming>& progress) {
        return Advance(progress, ring(progress.message.peer, rank_), mismatch);
      });
      moved = sent || received;
      if (moved) Wake();
      if (done && !mismatch) return true;
    }
    return is_aborted();
  });
  return done && !mismatch;
}

}  // namespace hora::fake_nccl
