#include "cluster_sim/descriptor_table.h"

#include <algorithm>
#include <utility>

namespace hora::sim {
namespace {

DescriptorTable* table_instance = nullptr;

}  // namespace

DescriptorTable::DescriptorTable(Scheduler& scheduler)
    : scheduler_(scheduler), network_(scheduler) {
  table_instance = this;
}

DescriptorTable::~DescriptorTable() { table_instance = nullptr; }

DescriptorTable& DescriptorTable::Instance() { return *table_instance; }

int DescriptorTable::Add(File file) {
  file.owner = &scheduler_.process();
  files_.push_back(std::make_unique<File>(std::move(file)));
  return kFirstDescriptor + static_cast<int>(files_.size()) - 1;
}

DescriptorTable::File& DescriptorTable::Find(int fd) {
  const auto index = static_cast<std::size_t>(fd - kFirstDescriptor);
  File* const file = index < files_.size() ? files_[index].get() : nullptr;
  scheduler_.Expect(file != nullptr && file->owner == &scheduler_.process(),
                    "a system call uses descriptor {}, which is not open", fd);
  return *file;
}

void DescriptorTable::Close(int fd) {
  Find(fd);
  Close(files_[static_cast<std::size_t>(fd - kFirstDescriptor)]);
}

void DescriptorTable::Close(std::unique_ptr<File>& file) {
  if (file->socket != nullptr) network_.Close(file->socket);
  file.reset();
}

int DescriptorTable::AwaitEvents(int timeout_ms, const std::function<int()>& count) {
  scheduler_.Preempt();
  const TimePoint deadline = scheduler_.now() + std::chrono::milliseconds(timeout_ms);
  for (;;) {
    const int found = count();
    if (found > 0 || scheduler_.now() >= deadline) return found;
    scheduler_.Wait(KeyOf(&scheduler_.process()), deadline);
  }
}

std::uint32_t DescriptorTable::Events(int fd, std::uint32_t wanted) const {
  const File* const file = files_.at(static_cast<std::size_t>(fd - kFirstDescriptor)).get();
  if (file == nullptr) return 0;
  if (file->socket) return network_.Events(*file->socket) & (wanted | EPOLLERR | EPOLLHUP);
  if (file->counter) return *file->counter > 0 ? wanted & EPOLLIN : 0;
  const bool is_readable = std::ranges::any_of(*file->interests, [&](const auto& interest) {
    return Events(interest.first, interest.second.events) != 0;
  });
  return is_readable ? wanted & EPOLLIN : 0;
}

void DescriptorTable::Kill(Process& process) {
  process.is_dead = true;
  for (std::unique_ptr<File>& file : files_) {
    if (file != nullptr && file->owner == &process) Close(file);
  }
}

}  // namespace hora::sim
