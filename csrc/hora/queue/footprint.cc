#include "hora/queue/footprint.h"

#include <algorithm>
#include <utility>

namespace hora {

Footprint::Footprint(std::vector<Range> ranges) : ranges_(std::move(ranges)) {
  std::erase_if(ranges_,
                [](const Range& each) { return each.begin == 0 || each.end <= each.begin; });
  if (ranges_.empty()) return;
  std::ranges::sort(ranges_, {}, &Range::begin);
  begin_ = ranges_.front().begin;
  end_ = std::ranges::max(ranges_, {}, &Range::end).end;
}

void Footprint::Add(const Footprint& other) {
  ranges_.insert(ranges_.end(), other.ranges_.begin(), other.ranges_.end());
  *this = Footprint(std::move(ranges_));
}

bool Footprint::ConflictsWithItself() const {
  std::uintptr_t used_end = 0, written_end = 0;
  for (const Range& range : ranges_) {
    if (range.begin < (range.is_written ? used_end : written_end)) return true;
    used_end = std::max(used_end, range.end);
    if (range.is_written) written_end = std::max(written_end, range.end);
  }
  return false;
}

// Visits the ranges of both sides in order of their first address. A range then overlaps an earlier
// one exactly if it begins before the end of that one.
bool Footprint::HasConflictingRange(const Footprint& other) const {
  struct Side {
    std::span<const Range> unvisited;
    std::uintptr_t used_end = 0;
    std::uintptr_t written_end = 0;
  };
  Side first{ranges_}, second{other.ranges_};
  while (!first.unvisited.empty() || !second.unvisited.empty()) {
    if (first.unvisited.empty() ||
        (!second.unvisited.empty() && second.unvisited[0].begin < first.unvisited[0].begin)) {
      std::swap(first, second);
    }
    const Range& range = first.unvisited[0];
    if (range.begin < (range.is_written ? second.used_end : second.written_end)) return true;
    first.used_end = std::max(first.used_end, range.end);
    if (range.is_written) first.written_end = std::max(first.written_end, range.end);
    first.unvisited = first.unvisited.subspan(1);
  }
  return false;
}

}  // namespace hora
