#include "hora/parameter_server/snapshot.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/write_all.h"
#include "hora/kernels/crc32c.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

// A snapshot is a sequence of records: a frame in its wire format, followed by the frame's CRC-32C.
// The first and last frames hold these markers, and the others one SavedMessage each. Files of the
// first format have neither marker.
constexpr std::string_view kBeginMarker = "hora snapshot 2";
constexpr std::string_view kEndMarker = "end of snapshot";
constexpr std::size_t kChecksumBytes = 4;

Frame MarkerFrame(std::string_view marker) {
  std::vector<std::byte> bytes(kFrameLengthBytes + marker.size());
  std::memcpy(bytes.data() + kFrameLengthBytes, marker.data(), marker.size());
  return MakeFrame(std::move(bytes));
}

bool IsMarker(std::span<const std::byte> body, std::string_view marker) {
  return std::ranges::equal(body, std::as_bytes(std::span(marker)));
}

// Returns fewer bytes than requested at the end of the file or on a read error.
std::size_t ReadSome(int file, std::span<std::byte> into) {
  std::size_t have = 0;
  while (have < into.size()) {
    const ssize_t got = TEMP_FAILURE_RETRY(read(file, into.data() + have, into.size() - have));
    if (got <= 0) break;
    have += static_cast<std::size_t>(got);
  }
  return have;
}

// Reads a record into `buffer` and returns its frame's body, which is empty at the end of the file.
// Returns nullopt if the record is damaged.
std::optional<std::span<const std::byte>> ReadRecord(int file, std::vector<std::byte>& buffer) {
  buffer.resize(kFrameLengthBytes);
  const std::size_t got = ReadSome(file, buffer);
  if (got == 0) return std::span<const std::byte>();
  const std::size_t length = LoadLittle<std::uint32_t>(buffer);
  if (got < buffer.size() || length == 0 || length > kMaxServerMessageBytes) return std::nullopt;
  buffer.resize(kFrameLengthBytes + length + kChecksumBytes);
  const std::span<std::byte> rest = std::span(buffer).subspan(kFrameLengthBytes);
  if (ReadSome(file, rest) < rest.size()) return std::nullopt;
  const std::span<const std::byte> frame = std::span(buffer).first(kFrameLengthBytes + length);
  if (LoadLittle<std::uint32_t>(rest.last(kChecksumBytes)) != Crc32c(frame)) return std::nullopt;
  return rest.first(length);
}

// Makes the directory entry of `path` durable. Sets errno on failure.
bool SyncParentDirectory(const std::string& path) {
  const std::filesystem::path parent = std::filesystem::path(path).parent_path() / ".";
  const UniqueFd directory(open(parent.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  // EINVAL: the file system cannot synchronize directories.
  return directory.valid() && (fsync(directory.get()) == 0 || errno == EINVAL);
}

}  // namespace

SnapshotWriter::SnapshotWriter(std::string path)
    : path_(std::move(path)), temp_path_(path_ + ".new") {}

SnapshotWriter::~SnapshotWriter() {
  if (file_.valid()) unlink(temp_path_.c_str());
}

Status SnapshotWriter::Add(const Frame& saved) {
  if (!file_.valid()) {
    file_ = UniqueFd(open(temp_path_.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600));
    if (!file_.valid()) return IoError("create");
    if (Status status = WriteRecord(*MarkerFrame(kBeginMarker)); !status.ok()) return status;
  }
  if (Status status = WriteRecord(*saved); !status.ok()) return status;
  // Starts the writeback, so that the fsync in Finish blocks the workers only briefly.
  sync_file_range(file_.get(), 0, 0, SYNC_FILE_RANGE_WRITE);
  return Status::Ok();
}

Status SnapshotWriter::Finish() {
  if (!file_.valid()) return Status::Ok();  // no shard was added
  if (Status status = WriteRecord(*MarkerFrame(kEndMarker)); !status.ok()) return status;
  if (fsync(file_.get()) != 0) return IoError("flush");
  if (rename(temp_path_.c_str(), path_.c_str()) != 0) return IoError("replace");
  file_ = UniqueFd();
  return SyncParentDirectory(path_) ? Status::Ok() : IoError("flush the directory of");
}

Status SnapshotWriter::WriteRecord(std::span<const std::byte> frame) {
  std::array<std::byte, kChecksumBytes> checksum;
  StoreLittle(checksum, Crc32c(frame));
  const bool is_written = WriteAll(file_.get(), frame) && WriteAll(file_.get(), checksum);
  return is_written ? Status::Ok() : IoError("write");
}

Status SnapshotWriter::IoError(const char* what) const {
  return Error(StatusCode::kResource, "cannot {} the snapshot {}: {}", what, path_,
               std::strerror(errno));
}

Status ReadSnapshot(const std::string& path,
                    const std::function<void(const SavedMessage&)>& visit) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file.valid() && errno == ENOENT) return Status::Ok();
  const Status damaged(StatusCode::kInternal, "the snapshot " + path + " is damaged or incomplete");
  std::vector<std::byte> buffer;
  auto body = ReadRecord(file.get(), buffer);
  if (!body || body->empty()) return damaged;
  const bool has_markers = IsMarker(*body, kBeginMarker);
  if (has_markers) body = ReadRecord(file.get(), buffer);
  for (; body; body = ReadRecord(file.get(), buffer)) {
    if (has_markers ? IsMarker(*body, kEndMarker) : body->empty()) return Status::Ok();
    const Result<ServerMessage> message = DecodeServerMessage(*body);
    const auto* saved = message ? std::get_if<SavedMessage>(&*message) : nullptr;
    if (saved == nullptr) break;
    visit(*saved);
  }
  return damaged;
}

}  // namespace hora
