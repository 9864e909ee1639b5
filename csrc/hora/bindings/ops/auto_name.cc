#include "hora/bindings/ops/auto_name.h"

#include <array>
#include <map>
#include <tuple>

#include "hora/base/format.h"
#include "hora/bindings/ops/bound_handle.h"

namespace hora::bindings {

struct NameRing {
  struct Slot {
    std::string name;
    std::weak_ptr<Handle> last;  // the last operation with this name; alive until it is done
  };
  std::array<Slot, 256> slots;
  std::size_t next = 0;

  std::size_t After(std::size_t index) const { return (index + 1) % slots.size(); }
};

namespace {

auto& Rings() {
  using Key = std::tuple<int, OpKind, std::string_view>;
  static auto* rings = new std::map<Key, std::shared_ptr<NameRing>>();
  return *rings;
}

std::shared_ptr<NameRing> RingOf(int process_set, OpKind kind, std::string_view tag) {
  std::shared_ptr<NameRing>& ring = Rings()[{process_set, kind, tag}];
  if (ring != nullptr) return ring;
  ring = std::make_shared<NameRing>();
  for (std::size_t i = 0; i < ring->slots.size(); ++i) {
    ring->slots[i].name = fmt::format("{}.{}.{}", ToString(kind), tag, i);
  }
  return ring;
}

}  // namespace

AutoName::AutoName(ProcessSet& set, int number, OpKind kind, std::string_view tag)
    : ring_(RingOf(number, kind, tag)), index_(ring_->next) {
  ring_->next = ring_->After(index_);
  const std::shared_ptr<Handle> last = ring_->slots[index_].last.lock();
  if (last != nullptr) WaitUntilDone(set, *last);
}

AutoName::~AutoName() {
  if (!is_committed_ && ring_->next == ring_->After(index_)) ring_->next = index_;
}

const std::string& AutoName::text() const { return ring_->slots[index_].name; }

void AutoName::Commit(const std::shared_ptr<Handle>& handle) {
  ring_->slots[index_].last = handle;
  is_committed_ = true;
}

void ResetAutoNames(std::optional<int> process_set) {
  std::erase_if(Rings(), [&](const auto& entry) {
    return !process_set || std::get<0>(entry.first) == *process_set;
  });
}

}  // namespace hora::bindings
