#include "hora/engine/call_sequence.h"

#include <algorithm>
#include <charconv>
#include <vector>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"

namespace hora {

const std::string& CallSequence::NameOf(std::uint64_t number) {
  static const auto* const names = [] {
    auto* all = new std::vector<std::string>();
    for (std::uint64_t i = 0; i < kNames; ++i) {
      all->push_back(fmt::format("{}{}>", kCallNamePrefix, i));
    }
    return all;
  }();
  return (*names)[number % kNames];
}

std::uint64_t CallSequence::Add(const char* call) {
  const std::uint64_t number = last() + 1;
  if (number > released_.load(std::memory_order_relaxed) + kNames) {
    const MutexLock lock(mutex_);
    // Keeps an existing element, which a canceled call with this number has added.
    displaced_.emplace(number - kNames, calls_[number % kNames].load());
  }
  calls_[number % kNames].store(call, std::memory_order_relaxed);
  last_.store(number, std::memory_order_release);
  return number;
}

void CallSequence::Cancel(std::uint64_t number) {
  if (last() == number) last_.store(number - 1, std::memory_order_relaxed);
}

void CallSequence::Release(std::uint64_t number) {
  const std::uint64_t before = released_.load(std::memory_order_relaxed);
  if (number <= before) return;
  released_.store(number, std::memory_order_relaxed);
  if (last() < before + kNames) return;
  const MutexLock lock(mutex_);
  displaced_.erase(displaced_.begin(), displaced_.upper_bound(number));
}

const char* CallSequence::CallOf(std::uint64_t number) const {
  if (number > last_.load(std::memory_order_acquire)) return "collective";
  const MutexLock lock(mutex_);
  const auto found = displaced_.find(number);
  return found == displaced_.end() ? calls_[number % kNames].load() : found->second;
}

std::string CallSequence::Describe(std::string_view text, std::uint64_t first) const {
  if (first == 0) {
    const std::uint64_t named = last_named_ == nullptr ? 0 : last_named_->load();
    first = std::max(released_.load(), std::max(named, kNames) - kNames) + 1;
  }
  std::string described;
  for (std::size_t at; (at = text.find(kCallNamePrefix)) != std::string_view::npos;) {
    const std::string_view rest = text.substr(at + kCallNamePrefix.size());
    std::uint64_t index = 0;
    std::from_chars(rest.data(), rest.data() + rest.size(), index);
    described += text.substr(0, at);
    if (!text.substr(at).starts_with(NameOf(index))) {  // a user's name with the same prefix
      described += kCallNamePrefix;
      text = rest;
      continue;
    }
    // Exactly one of the next kNames numbers has this name.
    const std::uint64_t number = first + (index + kNames - first % kNames) % kNames;
    described += fmt::format("{} #{}", CallOf(number), number);
    text.remove_prefix(at + NameOf(index).size());
  }
  return described += text;
}

Status CallSequence::Describe(const Status& status, std::uint64_t first) const {
  return status.ok() ? status : status.WithMessage(Describe(status.message(), first));
}

}  // namespace hora
