// Reading small files and listing directories.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <vector>

namespace hora::bootstrap {

// Reads until the end of the file, an error, or `limit` bytes.
std::string ReadAtMost(int fd, std::size_t limit);

// Returns the content of a file of /proc, or nullopt if it cannot be opened.
std::optional<std::string> ReadProcFile(const std::string& path);

// Returns the paths of the entries that match the shell pattern; none if the listing fails.
std::vector<std::string> ListDirectory(const std::string& directory, const std::string& pattern);

// Returns the part of `path` after its last slash.
std::string BaseName(const std::string& path);

}  // namespace hora::bootstrap
