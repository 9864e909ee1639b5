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

// Returns fewer bytes than requested at the end of the file or on a read error.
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
    : path_(std::move(path)), temp_path_(path_ + ".new") {}

SnapshotWriter::~SnapshotWriter() {
  if (file_.valid()) unlink(temp_path_.c_str());
}

// Each record is a frame in its wire format, followed by the frame's CRC-32C.
Status SnapshotWriter::Add(const Frame& saved) {
  if (!file_.valid()) {
    file_ = UniqueFd(open(temp_path_.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600));
  }
  if (!file_.valid()) return IoError("create");
  std::array<std::byte, 4> checksum;
  StoreLittle(checksum, Crc32c(*saved));
  if (Status status = Write(*saved); !status.ok()) return status;
  return Write(checksum);
}

Status SnapshotWriter::Finish() {
  if (!file_.valid()) return Status::Ok();  // no shard was added
  if (rename(temp_path_.c_str(), path_.c_str()) != 0) return IoError("replace");
  file_ = UniqueFd();
  return Status::Ok();
}

Status SnapshotWriter::Write(std::span<const std::byte> bytes) {
  while (!bytes.empty()) {
    const ssize_t written = write(file_.get(), bytes.data(), bytes.size());
    if (written < 0 && errno == EINTR) continue;
    if (written < 0) return IoError("write");
    bytes = bytes.subspan(static_cast<std::size_t>(written));
  }
  return Status::Ok();
}

Status SnapshotWriter::IoError(const char* what) const {
  return Error(StatusCode::kResource, "cannot {} the snapshot {}: {}", what, path_,
               std::strerror(errno));
}

Status ReadSnapshot(const std::string& path,
                    const std::function<void(const SavedMessage&)>& visit) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file.valid() && errno == ENOENT) return Status::Ok();
  const Status corrupted(StatusCode::kInternal, "the snapshot " + path + " is corrupted");
  std::vector<std::byte> frame;
  for (;;) {
    frame.resize(kFrameLengthBytes);
    const std::size_t got = ReadSome(file.get(), frame);
    if (got == 0 && file.valid()) return Status::Ok();
    const std::size_t length = LoadLittle<std::uint32_t>(frame);
    if (got < frame.size() || length > kMaxServerMessageBytes) return corrupted;
    frame.resize(kFrameLengthBytes + length + 4);
    const std::span<std::byte> rest = std::span(frame).subspan(kFrameLengthBytes);
    if (ReadSome(file.get(), rest) < rest.size()) return corrupted;
    const std::span<const std::byte> summed = std::span(frame).first(kFrameLengthBytes + length);
    if (LoadLittle<std::uint32_t>(rest.last(4)) != Crc32c(summed)) return corrupted;
    const Result<ServerMessage> message = DecodeServerMessage(rest.first(length));
    const auto* saved = message ? std::get_if<SavedMessage>(&*message) : nullptr;
    if (saved == nullptr) return corrupted;
    visit(*saved);
  }
}

}  // namespace hora
