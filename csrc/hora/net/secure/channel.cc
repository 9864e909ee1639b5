#include "hora/net/secure/channel.h"

#include <utility>

#include "hora/net/secure/records.h"
#include "hora/net/socket/io.h"

namespace hora {

Channel::Channel(UniqueFd socket, std::string peer_name, SecurityMode security_mode,
                 std::unique_ptr<Records> records)
    : socket_(std::move(socket)),
      peer_name_(std::move(peer_name)),
      security_mode_(security_mode),
      records_(std::move(records)) {}

Channel::Channel(Channel&&) noexcept = default;
Channel& Channel::operator=(Channel&&) noexcept = default;
Channel::~Channel() = default;

template <class T>
Result<T> Channel::CheckResult(Result<T> result) const {
  if (!result) return Fail(WithPeerName(peer_name_, result.error()));
  return result;
}

Result<std::size_t> Channel::Write(std::span<const std::byte> bytes, bool continues) {
  Result<std::size_t> taken =
      CheckResult(bytes.empty() ? 0 : records_->Write(socket_.get(), bytes, continues));
  totals_.written += taken.value_or(0);
  return taken;
}

Result<std::size_t> Channel::Read(std::span<std::byte> into, bool stops_at_long_record) {
  Result<std::size_t> got =
      CheckResult(into.empty() ? 0 : records_->Read(socket_.get(), into, stops_at_long_record));
  totals_.read += got.value_or(0);
  return got;
}

Result<bool> Channel::Flush() { return CheckResult(records_->Flush(socket_.get())); }

bool Channel::HasUnread() const { return records_->HasUnread(); }

bool Channel::HasEnded() const { return records_->has_ended; }

bool Channel::HasChecksumError() const { return records_->HasChecksumError(); }

std::size_t Channel::UnverifiedBytes() const { return records_->UnverifiedBytes(); }

std::size_t Channel::MaxIncompleteBytes() const {
  return security_mode_ == SecurityMode::kTls ? kLongRecordBytes : 0;
}

void Channel::ResetOnClose() {
  records_->resets_on_close = true;
  hora::ResetOnClose(socket_.get());
}

}  // namespace hora
