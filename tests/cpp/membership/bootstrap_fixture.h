// A temporary directory for the files of a rendezvous, and assertions on error messages.
#pragma once

#include <gtest/gtest.h>

#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <memory>
#include <set>
#include <string>

#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/rendezvous/file_store.h"

namespace hora::bootstrap {

inline testing::AssertionResult FailsWith(const Status& status, const std::string& text) {
  if (status.message().find(text) != std::string::npos) return testing::AssertionSuccess();
  return testing::AssertionFailure() << status.ToString();
}

template <class T>
testing::AssertionResult FailsWith(const Result<T>& result, const std::string& text) {
  return FailsWith(result ? Status::Ok() : result.error(), text);
}

class BootstrapFiles : public testing::Test {
 protected:
  BootstrapFiles() : root_(testing::TempDir() + "hora-bootstrap-XXXXXX") {
    EXPECT_NE(mkdtemp(root_.data()), nullptr);
    directory_ = root_ + "/jobs";
  }
  ~BootstrapFiles() override { std::filesystem::remove_all(root_); }

  std::shared_ptr<BootstrapStore> OpenStore(Duration timeout = std::chrono::seconds(30)) const {
    return OpenFileStore({.job = "job", .directory = directory_, .timeout = timeout}).value();
  }

  std::set<std::string> FileNames() const {
    std::set<std::string> names;
    for (const auto& entry : std::filesystem::directory_iterator(directory_)) {
      names.insert(entry.path().filename());
    }
    return names;
  }

  std::string OnlyFile() const {
    EXPECT_EQ(FileNames().size(), 1u);
    return directory_ + "/" + *FileNames().begin();
  }

  // Changes one field of a file of the store.
  template <class T>
  static void Edit(const std::string& path, const std::string& field, const T& value) {
    std::string line;
    std::getline(std::ifstream(path), line);
    std::ofstream(path) << JsonObject::Parse(line).value().Set(field, value).ToString();
  }

  const RankRecord first_{.rank = 0, .size = 4};
  const RankRecord second_{.rank = 1, .size = 4};
  std::string root_;
  std::string directory_;
};

}  // namespace hora::bootstrap
