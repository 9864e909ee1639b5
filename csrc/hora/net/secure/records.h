// The record layer between a Channel and its socket, with one implementation per SecurityMode.
#pragma once

#include <memory>

#include "hora/base/result.h"
#include "hora/net/secure/channel.h"

namespace hora {

// Each method behaves like the Channel method of the same name, but errors do not name the peer.
// One thread may write while another reads. Buffers have a bounded size, which does not depend on
// a received length.
class Channel::Records {
 public:
  virtual ~Records() = default;
  virtual Result<std::size_t> Write(int fd, std::span<const std::byte> bytes,
                                    bool continues = false) = 0;
  virtual Result<std::size_t> Read(int fd, std::span<std::byte> into,
                                   bool stops_at_long_record = false) = 0;
  virtual Result<bool> Flush(int fd) = 0;
  virtual bool HasUnread() const = 0;
  virtual bool HasChecksumError() const { return false; }
  virtual std::size_t UnverifiedBytes() const { return 0; }

  bool resets_on_close = false;  // the destructor then sends no last record
  bool has_ended = false;        // Read has met the end of the socket's data
};

std::unique_ptr<Channel::Records> MakeChecksumRecords();

}  // namespace hora
