// A query on the value of HORA_RACKS for the launcher's warnings. Defined in racks.cc.
#pragma once

#include <string>

namespace hora {

// Returns true if an entry of `list`, other than `*`, names `host`.
bool IsInRackList(const std::string& host, const std::string& list);

}  // namespace hora
