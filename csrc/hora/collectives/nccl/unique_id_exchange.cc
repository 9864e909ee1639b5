#include "hora/collectives/nccl/unique_id_exchange.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

constexpr Duration kLookAround = std::chrono::milliseconds(250);  // between two looks at `abort_reason`

Result<std::string> Find(Store& store, const std::string& key, const std::function<Status()>& abort_reason,
                         TimePoint deadline) {
  while (true) {
    const TimePoint now = SteadyClock::Instance().Now();
    Result<std::string> told = store.Get(key, std::min(deadline, now + kLookAround));
    if (told) return told;
    if (Status status = abort_reason ? abort_reason() : Status::Ok(); !status.ok()) return Fail(status);
    if (told.error().code() != StatusCode::kTimeout || now >= deadline) return told;
  }
}

}  // namespace

UniqueIdExchange ExchangeViaStore(std::shared_ptr<Store> store, std::string key, bool is_first,
                  std::function<Status()> abort_reason) {
  return [store = std::move(store), key = std::move(key), is_first, abort_reason = std::move(abort_reason)](
             const std::string& mine, TimePoint deadline) -> Result<std::string> {
    if (!is_first) return Find(*store, key, abort_reason, deadline);
    if (Status status = store->Set(key, mine); !status.ok()) return Fail(status);
    return mine;
  };
}

}  // namespace hora
