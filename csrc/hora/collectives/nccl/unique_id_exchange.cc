#include "hora/collectives/nccl/unique_id_exchange.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

constexpr Duration kAbortCheckInterval = std::chrono::milliseconds(250);

Result<std::string> WaitForKey(Store& store, const std::string& key,
                               const std::function<Status()>& abort_reason, TimePoint deadline) {
  while (true) {
    const TimePoint now = Now();
    Result<std::string> value = store.Get(key, std::min(deadline, now + kAbortCheckInterval));
    if (value) return value;
    if (Status status = abort_reason ? abort_reason() : Status::Ok(); !status.ok())
      return Fail(status);
    if (value.error().code() != StatusCode::kTimeout || now >= deadline) return value;
  }
}

}  // namespace

UniqueIdExchange ExchangeViaStore(std::shared_ptr<Store> store, std::string key, bool is_root,
                                  std::function<Status()> abort_reason) {
  return [store = std::move(store), key = std::move(key), is_root,
          abort_reason = std::move(abort_reason)](const std::string& message,
                                                  TimePoint deadline) -> Result<std::string> {
    if (!is_root) return WaitForKey(*store, key, abort_reason, deadline);
    if (Status status = store->Set(key, message); !status.ok()) return Fail(status);
    return message;
  };
}

}  // namespace hora
