#include "hora/engine/name_ring.h"

#include <utility>

#include "hora/base/format.h"

namespace hora {

NameRing::NameRing(std::string_view operation, std::string_view tag) {
  for (std::size_t i = 0; i < names_.size(); ++i) {
    names_[i] = fmt::format("{}.{}.{}", operation, tag, i);
  }
}

AutoName::AutoName(std::shared_ptr<NameRing> ring) : ring_(std::move(ring)), index_(ring_->next_) {
  ring_->next_ = ring_->After(index_);
}

AutoName::~AutoName() {
  if (!is_committed_ && ring_->next_ == ring_->After(index_)) ring_->next_ = index_;
}

}  // namespace hora
