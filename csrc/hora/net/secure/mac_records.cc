// Records of kMac: [length] [payload] [HMAC-SHA-256 of sequence number, length and payload].
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/net/secure/records.h"
#include "hora/net/socket/byte_order.h"
#include "hora/net/socket/fixed_buffer.h"

namespace hora {
namespace {

constexpr std::size_t kMacPayload = 16u << 10;
constexpr std::size_t kLengthBytes = 4;
constexpr std::size_t kOverhead = kLengthBytes + sizeof(Digest);
constexpr std::size_t kBufferedRecords = 4;
constexpr std::size_t kMacBufferBytes = kBufferedRecords * (kMacPayload + kOverhead);

// Signs the records of one direction in sequence, which detects replay, loss and reordering.
class RecordSigner {
 public:
  explicit RecordSigner(Authenticator authenticator) : authenticator_(std::move(authenticator)) {}

  Result<Digest> Sign(std::span<const std::byte> length_and_payload) {
    std::array<std::byte, sizeof(number_)> number;
    StoreLittle(std::span(number), number_);
    const std::array<std::span<const std::byte>, 2> parts{number, length_and_payload};
    return authenticator_.Sign(parts);
  }
  void Next() { ++number_; }
  std::uint64_t number() const { return number_; }

 private:
  Authenticator authenticator_;
  std::uint64_t number_ = 0;
};

class MacRecords final : public Channel::Records {
 public:
  MacRecords(Authenticator outgoing, Authenticator incoming)
      : out_signer_(std::move(outgoing)), in_signer_(std::move(incoming)) {}

  Result<std::size_t> Write(int fd, std::span<const std::byte> bytes, bool /*continues*/) override {
    std::size_t taken = 0;
    while (!bytes.empty()) {
      while (!bytes.empty() && out_.room() >= kMacPayload + kOverhead) {
        const auto payload = bytes.first(std::min(bytes.size(), kMacPayload));
        if (Status status = Append(payload); !status.ok()) return Fail(std::move(status));
        bytes = bytes.subspan(payload.size());
        taken += payload.size();
      }
      Result<bool> sent = out_.SendTo(fd);
      if (!sent && taken == 0) return Fail(std::move(sent.error()));
      if (!sent || !*sent) break;
    }
    return taken;
  }

  Result<std::size_t> Read(int fd, std::span<std::byte> into) override {
    std::size_t delivered = 0;
    while (!into.empty()) {
      if (verified_left_ > 0) {
        const std::size_t count = Deliver(into);
        delivered += count;
        into = into.subspan(count);
        continue;
      }
      if (read_failure_.ok()) read_failure_ = HoldsRecord() ? Verify() : Receive(fd);
      if (!read_failure_.ok()) {
        if (delivered > 0) break;  // the next call reports it
        shutdown(fd, SHUT_RDWR);
        return Fail(read_failure_);
      }
      if (verified_left_ == 0 && !HoldsRecord() && drained_) break;
    }
    return delivered;
  }

  Result<bool> Flush(int fd) override { return out_.SendTo(fd); }
  bool HasUnread() const override { return verified_left_ > 0 || HoldsRecord(); }

 private:
  Status Append(std::span<const std::byte> payload) {
    const std::span<std::byte> record = out_.Room();
    StoreLittle(record, static_cast<std::uint32_t>(payload.size()));
    std::memcpy(record.data() + kLengthBytes, payload.data(), payload.size());
    const std::size_t signed_bytes = kLengthBytes + payload.size();
    const Result<Digest> digest = out_signer_.Sign(record.first(signed_bytes));
    if (!digest) return digest.error();
    std::memcpy(record.data() + signed_bytes, digest->data(), digest->size());
    out_.Add(signed_bytes + digest->size());
    out_signer_.Next();
    return Status::Ok();
  }

  // Returns true if a complete record is buffered, or an invalid length that Verify will report.
  bool HoldsRecord() const {
    const auto held = in_.held();
    if (held.size() < kLengthBytes) return false;
    const std::size_t length = LoadLittle<std::uint32_t>(held);
    return length == 0 || length > kMacPayload || held.size() >= length + kOverhead;
  }

  Status Verify() {
    const auto held = in_.held();
    const std::size_t length = LoadLittle<std::uint32_t>(held);
    if (length == 0 || length > kMacPayload) {
      return Error(StatusCode::kPeerFailed,
                   "record {} has an invalid length of {} bytes; expected 1 to {}",
                   in_signer_.number(), length, kMacPayload);
    }
    const Result<Digest> digest = in_signer_.Sign(held.first(kLengthBytes + length));
    if (!digest) return digest.error();
    if (!SameBytes(*digest, held.subspan(kLengthBytes + length, sizeof(Digest)))) {
      return Error(StatusCode::kPeerFailed,
                   "record {} failed authentication: its signature is invalid",
                   in_signer_.number());
    }
    in_signer_.Next();
    in_.Drop(kLengthBytes);
    verified_left_ = length;
    return Status::Ok();
  }

  std::size_t Deliver(std::span<std::byte> into) {
    const std::size_t count = std::min(into.size(), verified_left_);
    std::memcpy(into.data(), in_.held().data(), count);
    verified_left_ -= count;
    in_.Drop(count + (verified_left_ == 0 ? sizeof(Digest) : 0));
    return count;
  }

  Status Receive(int fd) {
    Result<std::size_t> got = ReceiveSome(fd, in_.Room());
    if (!got) return std::move(got.error());
    in_.Add(*got);
    drained_ = *got == 0;
    return Status::Ok();
  }

  RecordSigner out_signer_;
  FixedBuffer out_{kMacBufferBytes};

  RecordSigner in_signer_;
  FixedBuffer in_{kMacBufferBytes};
  std::size_t verified_left_ = 0;  // unread bytes of the verified payload at the front of in_
  Status read_failure_;
  bool drained_ = false;  // the last receive returned no data
};

}  // namespace

Result<std::unique_ptr<Channel::Records>> MakeMacRecords(const RecordKeys& keys) {
  Result<Authenticator> outgoing = Authenticator::Open(keys.send);
  if (!outgoing) return Fail(std::move(outgoing.error()));
  Result<Authenticator> incoming = Authenticator::Open(keys.receive);
  if (!incoming) return Fail(std::move(incoming.error()));
  return std::make_unique<MacRecords>(std::move(*outgoing), std::move(*incoming));
}

}  // namespace hora
