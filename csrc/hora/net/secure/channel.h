// An authenticated byte stream to another process of the job.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "hora/base/result.h"
#include "hora/base/unique_fd.h"

namespace hora {

// How data is protected after the handshake. Every mode authenticates both ends.
enum class SecurityMode : std::uint8_t {
  kTls = 1,       // TLS 1.3 with a pre-shared key: encrypted and authenticated
  kChecksum = 3,  // records with CRC-32C: detects accidental corruption only
};

// The largest TLS record has this payload. Shorter records are called short in every mode.
inline constexpr std::size_t kLongRecordBytes = 16u << 10;

// Created by Handshake. Owns the socket. One thread may write while another reads. No call blocks.
// A closed connection, a modified record or a protocol error causes a permanent kPeerFailed error.
// The first error after a reset has the reason kConnectionReset.
class Channel {
 public:
  class Records;  // the record layer of one SecurityMode

  // The bytes that Write has accepted and that Read has returned.
  struct Totals {
    std::uint64_t written = 0;
    std::uint64_t read = 0;
  };

  Channel(UniqueFd socket, std::string peer_name, SecurityMode security_mode,
          std::unique_ptr<Records> records);
  Channel(Channel&&) noexcept;
  Channel& operator=(Channel&&) noexcept;
  ~Channel();

  SecurityMode security_mode() const { return security_mode_; }
  int fd() const { return socket_.get(); }
  const std::string& peer_name() const { return peer_name_; }  // the address that errors start with
  Totals totals() const { return totals_; }  // requires that no thread reads or writes

  // Returns the number of leading bytes accepted, or 0 if the call would block. The next call must
  // start with the remaining bytes, because a record header that covers them may have been sent.
  // `continues` promises another Write, with whose bytes these may share a packet.
  Result<std::size_t> Write(std::span<const std::byte> bytes, bool continues = false);
  // Returns the number of bytes read, or 0 if the call would block. Data is returned only after its
  // record is verified, except with kChecksum, where a later call reports a corrupted record.
  // With `stops_at_long_record`, a call that has data does not begin a long record, so that the
  // caller can choose that record's destination. Two calls of Write never share a record.
  Result<std::size_t> Read(std::span<std::byte> into, bool stops_at_long_record = false);

  // Sends accepted bytes that are still buffered. Returns true when none remain.
  Result<bool> Flush();
  // Returns true if Read would return buffered data, or an error that follows such data, even
  // though the socket is not readable. Also returns true if Read has stopped at a long record.
  bool HasUnread() const;
  bool HasEnded() const;  // whether Read has failed because of the socket, and not of its data
  bool HasChecksumError()
      const;  // whether Read has failed because a payload does not match its CRC
  // Returns how many of the last bytes that Read returned belong to an unverified record.
  std::size_t UnverifiedBytes() const;
  // Returns how many bytes of an incomplete record may have left the socket without being returned.
  std::size_t MaxIncompleteBytes() const;

  // Makes the destructor reset the connection, so that the peer does not take it for an exit.
  void ResetOnClose();

 private:
  template <class T>
  Result<T> CheckResult(Result<T> result) const;

  UniqueFd socket_;  // outlives records_, whose destructor may send a last record
  std::string peer_name_;
  SecurityMode security_mode_;
  std::unique_ptr<Records> records_;
  Totals totals_;
};

}  // namespace hora
