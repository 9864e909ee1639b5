#include "hora/bindings/ops/auto_name.h"

#include <array>
#include <map>
#include <tuple>

#include "hora/base/format.h"
#include "hora/bindings/ops/bound_handle.h"

namespace hora::bindings {

struct NameRing {
  struct Place {
    std::string name;
    std::weak_ptr<Handle> last;  // the operation that had it; the engine holds it until it is done
  };
  std::array<Place, 256> places;
  std::size_t next = 0;

  std::size_t Following(std::size_t place) const { return (place + 1) % places.size(); }
};

namespace {

auto& Rings() {
  using Key = std::tuple<int, OpKind, std::string_view>;
  static auto* rings = new std::map<Key, std::shared_ptr<NameRing>>();
  return *rings;
}

std::shared_ptr<NameRing> RingOf(int process_set, OpKind kind, std::string_view word) {
  std::shared_ptr<NameRing>& ring = Rings()[{process_set, kind, word}];
  if (ring != nullptr) return ring;
  ring = std::make_shared<NameRing>();
  for (std::size_t i = 0; i < ring->places.size(); ++i) {
    ring->places[i].name = fmt::format("{}.{}.{}", ToString(kind), word, i);
  }
  return ring;
}

}  // namespace

AutoName::AutoName(ProcessSet& set, int number, OpKind kind, std::string_view word)
    : ring_(RingOf(number, kind, word)), place_(ring_->next) {
  ring_->next = ring_->Following(place_);
  const std::shared_ptr<Handle> last = ring_->places[place_].last.lock();
  if (last != nullptr) WaitUntilDone(set, *last);
}

AutoName::~AutoName() {
  if (!is_kept_ && ring_->next == ring_->Following(place_)) ring_->next = place_;
}

const std::string& AutoName::text() const { return ring_->places[place_].name; }

void AutoName::Keep(const std::shared_ptr<Handle>& handle) {
  ring_->places[place_].last = handle;
  is_kept_ = true;
}

void ResetAutoNames(std::optional<int> process_set) {
  std::erase_if(Rings(), [&](const auto& entry) {
    return !process_set || std::get<0>(entry.first) == *process_set;
  });
}

}  // namespace hora::bindings
