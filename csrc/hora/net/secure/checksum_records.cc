// Records of SecurityMode::kChecksum: [length, payload CRC, sequence number, header CRC] [payload].
// A long payload moves directly between the caller's memory and the socket, without a copy.
#include <sys/socket.h>

#include <algorithm>
#include <array>

#include "hora/base/format.h"
#include "hora/kernels/crc32c.h"
#include "hora/net/secure/records.h"
#include "hora/net/socket/byte_order.h"
#include "hora/net/socket/fixed_buffer.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

// Half of a typical L2 cache, so that the kernel's copy and the checksum share cache lines.
constexpr std::size_t kChecksumPayload = 256u << 10;
constexpr std::size_t kChecksumPrefixBytes = 4u << 10;
using Header = std::array<std::byte, 16>;

struct RecordHeader {
  std::uint32_t length = 0;
  std::uint32_t checksum = 0;
  std::uint32_t number = 0;
};

Header EncodeHeader(const RecordHeader& record) {
  Header header;
  const std::span<std::byte> bytes(header);
  StoreLittle(bytes, record.length);
  StoreLittle(bytes.subspan(4), record.checksum);
  StoreLittle(bytes.subspan(8), record.number);
  StoreLittle(bytes.subspan(12), Crc32c(bytes.first(12)));
  return header;
}

class ChecksumWriter {
 public:
  Result<std::size_t> Write(int fd, std::span<const std::byte> bytes, bool continues) {
    if (!failure_.ok()) return Fail(failure_);
    // A short record shares the system call of the next one, whose header must also fit.
    if (continues && payload_left_ == 0 && bytes.size() + 2 * sizeof(Header) <= prefix_.room()) {
      AppendHeader(bytes);
      prefix_.Append(bytes);
      return bytes.size();
    }
    std::size_t taken = 0;
    while (!bytes.empty()) {
      if (payload_left_ == 0) {
        payload_left_ = std::min(bytes.size(), kChecksumPayload);
        AppendHeader(bytes.first(payload_left_));
      }
      const std::span<const std::byte> prefix = prefix_.held();
      const auto payload = bytes.first(std::min(bytes.size(), payload_left_));
      const std::array<iovec, 2> buffers{
          iovec{const_cast<std::byte*>(prefix.data()), prefix.size()},
          iovec{const_cast<std::byte*>(payload.data()), payload.size()}};
      Result<std::size_t> sent =
          SendSome(fd, std::span(buffers).subspan(prefix.empty() ? 1 : 0), continues);
      // Report the accepted bytes first. The socket reports a reset only once.
      if (!sent) failure_ = sent.error();
      if (!sent && taken == 0) return sent;
      if (!sent || *sent == 0) break;
      const std::size_t prefix_bytes = std::min(*sent, prefix.size());
      prefix_.Drop(prefix_bytes);
      const std::size_t payload_bytes = *sent - prefix_bytes;
      payload_left_ -= payload_bytes;
      bytes = bytes.subspan(payload_bytes);
      taken += payload_bytes;
    }
    return taken;
  }

  Result<bool> Flush(int fd) {
    if (prefix_.empty()) return true;
    if (!failure_.ok()) return Fail(failure_);
    Result<bool> sent = prefix_.SendTo(fd);
    if (!sent) failure_ = sent.error();
    return sent;
  }

 private:
  void AppendHeader(std::span<const std::byte> payload) {
    prefix_.Append(EncodeHeader({.length = static_cast<std::uint32_t>(payload.size()),
                                 .checksum = Crc32c(payload),
                                 .number = number_++}));
  }

  FixedBuffer prefix_{kChecksumPrefixBytes};  // short records, and the header of the current one
  std::size_t payload_left_ = 0;              // unsent bytes of the current record
  std::uint32_t number_ = 0;
  Status failure_;
};

class ChecksumReader {
 public:
  Result<std::size_t> Read(int fd, std::span<std::byte> into, bool stops_at_long_record,
                           bool& has_ended) {
    std::size_t delivered = 0;
    has_stopped_ = false;
    while (!into.empty() && failure_.ok()) {
      has_stopped_ = stops_at_long_record && delivered > 0 && payload_left_ >= kLongRecordBytes;
      if (has_stopped_) break;
      const auto payload = into.first(std::min(into.size(), payload_left_));
      // Read the next header in the same system call as the end of the payload.
      const bool reads_header = payload.size() == payload_left_;
      const std::size_t header_missing = header_.size() - header_received_;
      const std::array<iovec, 2> buffers{iovec{payload.data(), payload.size()},
                                         iovec{header_.data() + header_received_, header_missing}};
      Result<std::size_t> got = ReceiveSome(
          fd, std::span(buffers).subspan(payload.empty() ? 1 : 0,
                                         (payload.empty() ? 0 : 1) + (reads_header ? 1 : 0)));
      has_ended = !got;
      if (!got) failure_ = got.error();
      if (!got || *got == 0) break;
      const std::size_t payload_bytes = std::min(*got, payload.size());
      if (Accept(payload.first(payload_bytes), *got - payload_bytes)) {
        delivered += payload_bytes;
        into = into.subspan(payload_bytes);
      }
      // After a checksum error the owner may reset the connection. The peer must not see a close
      // before that, which it could take for an exit.
      if (!failure_.ok()) shutdown(fd, has_checksum_error_ ? SHUT_RD : SHUT_RDWR);
      // After a short read the socket is empty.
      if (*got < payload.size() + (reads_header ? header_missing : 0)) break;
    }
    // Return the data that precedes a corrupted record before reporting the error.
    if (delivered == 0 && !failure_.ok()) return Fail(failure_);
    return delivered;
  }

  std::size_t unverified() const { return unverified_; }
  bool has_stopped() const { return has_stopped_; }
  bool has_checksum_error() const { return has_checksum_error_; }

 private:
  // Returns true if `payload` may be delivered. The header that follows may still set failure_.
  bool Accept(std::span<const std::byte> payload, std::size_t header_bytes) {
    if (!payload.empty()) {
      crc_ = Crc32c(payload, crc_);
      payload_left_ -= payload.size();
      if (payload_left_ == 0 && crc_ != record_.checksum) {
        failure_ = Error(StatusCode::kPeerFailed,
                         "record {} was corrupted in transit: its checksum is {:08x}, not {:08x}",
                         record_.number, crc_, record_.checksum);
        has_checksum_error_ = true;
        return false;
      }
      unverified_ = payload_left_ == 0 ? 0 : unverified_ + payload.size();
    }
    header_received_ += header_bytes;
    if (header_received_ == header_.size()) BeginRecord();
    return true;
  }

  void BeginRecord() {
    const std::span<const std::byte> bytes(header_);
    record_ = {.length = LoadLittle<std::uint32_t>(bytes),
               .checksum = LoadLittle<std::uint32_t>(bytes.subspan(4)),
               .number = LoadLittle<std::uint32_t>(bytes.subspan(8))};
    if (Crc32c(bytes.first(12)) != LoadLittle<std::uint32_t>(bytes.subspan(12)) ||
        record_.number != number_ || record_.length == 0 || record_.length > kChecksumPayload) {
      failure_ = Error(StatusCode::kPeerFailed,
                       "the header of record {} was corrupted in transit: number {}, {} bytes",
                       number_, record_.number, record_.length);
      return;
    }
    ++number_;
    header_received_ = 0;
    payload_left_ = record_.length;
    crc_ = 0;
  }

  Header header_{};
  std::size_t header_received_ = 0;
  RecordHeader record_;
  std::size_t payload_left_ = 0;
  std::size_t unverified_ = 0;  // delivered bytes of the current record
  std::uint32_t crc_ = 0;
  std::uint32_t number_ = 0;  // sequence number of the next record
  bool has_stopped_ = false;  // the last Read, before a long record
  bool has_checksum_error_ = false;
  Status failure_;
};

class ChecksumRecords final : public Channel::Records {
 public:
  Result<std::size_t> Write(int fd, std::span<const std::byte> bytes, bool continues) override {
    return writer_.Write(fd, bytes, continues);
  }
  Result<std::size_t> Read(int fd, std::span<std::byte> into, bool stops_at_long_record) override {
    return reader_.Read(fd, into, stops_at_long_record, has_ended);
  }
  Result<bool> Flush(int fd) override { return writer_.Flush(fd); }
  bool HasUnread() const override { return reader_.has_stopped(); }
  bool HasChecksumError() const override { return reader_.has_checksum_error(); }
  std::size_t UnverifiedBytes() const override { return reader_.unverified(); }

 private:
  ChecksumWriter writer_;
  ChecksumReader reader_;
};

}  // namespace

std::unique_ptr<Channel::Records> MakeChecksumRecords() {
  return std::make_unique<ChecksumRecords>();
}

}  // namespace hora
