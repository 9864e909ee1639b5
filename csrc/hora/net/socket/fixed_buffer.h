// A fixed-capacity byte queue for socket I/O.
#pragma once

#include <cstddef>
#include <cstring>
#include <memory>
#include <new>
#include <span>

#include "hora/base/result.h"
#include "hora/net/socket/io.h"

namespace hora {

// Not thread-safe.
class FixedBuffer {
 public:
  explicit FixedBuffer(std::size_t capacity)
      : bytes_(static_cast<std::byte*>(::operator new(capacity, kAlignment))),
        capacity_(capacity) {}

  std::span<const std::byte> held() const { return {bytes_.get() + begin_, end_ - begin_}; }
  bool empty() const { return begin_ == end_; }
  std::size_t room() const { return capacity_ - (end_ - begin_); }

  // Compacts the buffer and returns its free space. Fill a prefix of that space, then call Add.
  std::span<std::byte> Room() {
    if (begin_ != 0) {
      std::memmove(bytes_.get(), bytes_.get() + begin_, end_ - begin_);
      end_ -= begin_;
      begin_ = 0;
    }
    return {bytes_.get() + end_, capacity_ - end_};
  }
  void Add(std::size_t count) { end_ += count; }
  void Append(std::span<const std::byte> bytes) {  // must fit
    if (bytes.empty()) return;
    std::memcpy(Room().data(), bytes.data(), bytes.size());
    Add(bytes.size());
  }
  void Drop(std::size_t count) {
    begin_ += count;
    if (empty()) begin_ = end_ = 0;
  }

  // Sends the buffered bytes. Returns true if all were sent, false if the socket is full. An
  // error is permanent, because the socket reports a reset only once.
  Result<bool> SendTo(int fd, bool continues = false) {
    if (!send_failure_.ok()) return Fail(send_failure_);
    while (!empty()) {
      Result<std::size_t> sent = SendSome(fd, held(), continues);
      if (!sent) return Fail(send_failure_ = std::move(sent.error()));
      if (*sent == 0) return false;
      Drop(*sent);
    }
    return true;
  }

 private:
  // The kernel copies with `rep movsb`, which on AMD processors is several times slower if the
  // destination is not aligned.
  static constexpr std::align_val_t kAlignment{64};
  struct Free {
    void operator()(std::byte* bytes) const { ::operator delete(bytes, kAlignment); }
  };

  std::unique_ptr<std::byte, Free> bytes_;
  std::size_t capacity_;
  std::size_t begin_ = 0;
  std::size_t end_ = 0;
  Status send_failure_;
};

}  // namespace hora
