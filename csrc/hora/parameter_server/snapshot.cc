#include "hora/parameter_server/snapshot.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/kernels/crc32c.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

// Fewer at the end of the file or where it cannot be read.
std::size_t ReadSome(int file, std::span<std::byte> into) {
  std::size_t have = 0;
  while (have < into.size()) {
    const ssize_t got = read(file, into.data() + have, into.size() - have);
    if (got < 0 && errno == EINTR) continue;
    if (got <= 0) break;
    have += static_cast<std::size_t>(got);
  }
  return have;
}

}  // namespace

SnapshotWriter::SnapshotWriter(std::string path)
    : path_(std::move(path)), unfinished_(path_ + ".new") {}

SnapshotWriter::~SnapshotWriter() {
  if (file_.valid()) unlink(unfinished_.c_str());
}

// [length, message] as it would travel, and the checksum of both.
Status SnapshotWriter::Add(const Frame& saved) {
  if (!file_.valid()) {
    file_ = UniqueFd(open(unfinished_.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600));
  }
  if (!file_.valid()) return Failed("make");
  std::array<std::byte, 4> checksum;
  StoreLittle(checksum, Crc32c(*saved));
  if (Status status = Write(*saved); !status.ok()) return status;
  return Write(checksum);
}

Status SnapshotWriter::Finish() {
  if (!file_.valid()) return Status::Ok();  // of nothing
  if (rename(unfinished_.c_str(), path_.c_str()) != 0) return Failed("replace");
  file_ = UniqueFd();
  return Status::Ok();
}

Status SnapshotWriter::Write(std::span<const std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t written = write(file_.get(), bytes.data(), bytes.size());
    if (written < 0 && errno == EINTR) continue;
    if (written < 0) return Failed("write");
    bytes = bytes.subspan(static_cast<std::size_t>(written));
  }
  return Status::Ok();
}

Status SnapshotWriter::Failed(const char* what) const {
  return Error(StatusCode::kResource, "cannot {} the snapshot {}: {}", what, path_,
               std::strerror(errno));
}

Status ReadSnapshot(const std::string& path, const std::function<void(const SavedMessage&)>& take) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file.valid() && errno == ENOENT) return Status::Ok();
  const Status damaged(StatusCode::kInternal, "the snapshot " + path + " is damaged");
  std::vector<std::byte> frame;
  for (;;) {
    frame.resize(kFrameLengthBytes);
    const std::size_t got = ReadSome(file.get(), frame);
    if (got == 0 && file.valid()) return Status::Ok();
    const std::size_t length = LoadLittle<std::uint32_t>(frame);
    if (got < frame.size() || length > kMaxServerMessageBytes) return damaged;
    frame.resize(kFrameLengthBytes + length + 4);
    const std::span<std::byte> rest = std::span(frame).subspan(kFrameLengthBytes);
    if (ReadSome(file.get(), rest) < rest.size()) return damaged;
    const std::span<const std::byte> summed = std::span(frame).first(kFrameLengthBytes + length);
    if (LoadLittle<std::uint32_t>(rest.last(4)) != Crc32c(summed)) return damaged;
    const Result<ServerMessage> message = DecodeServerMessage(rest.first(length));
    const auto* saved = message ? std::get_if<SavedMessage>(&*message) : nullptr;
    if (saved == nullptr) return damaged;
    take(*saved);
  }
}

}  // namespace hora
