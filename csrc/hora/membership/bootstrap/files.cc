#include "hora/membership/bootstrap/files.h"

#include <dirent.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>

#include "hora/base/unique_fd.h"

namespace hora::bootstrap {

std::string ReadAtMost(int fd, std::size_t limit) {
  std::string content;
  std::array<char, 4096> buffer{};
  while (content.size() < limit) {
    const ssize_t count = read(fd, buffer.data(), std::min(buffer.size(), limit - content.size()));
    if (count < 0 && errno == EINTR) continue;
    if (count <= 0) break;
    content.append(buffer.data(), static_cast<std::size_t>(count));
  }
  return content;
}

std::optional<std::string> ReadProcFile(const std::string& path) {
  constexpr std::size_t kMaxBytes = 8 << 20;  // more than any command line and environment
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file.valid()) return std::nullopt;
  return ReadAtMost(file.get(), kMaxBytes);
}

std::vector<std::string> ListDirectory(const std::string& directory, const std::string& pattern) {
  std::vector<std::string> paths;
  DIR* const entries = opendir(directory.c_str());
  if (entries == nullptr) return paths;
  while (const dirent* const entry = readdir(entries)) {
    if (fnmatch(pattern.c_str(), entry->d_name, FNM_PERIOD) == 0) {
      paths.push_back(directory + "/" + entry->d_name);
    }
  }
  closedir(entries);
  return paths;
}

std::string BaseName(const std::string& path) { return path.substr(path.rfind('/') + 1); }

}  // namespace hora::bootstrap
