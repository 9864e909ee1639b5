// A Gloo transport over hora's authenticated connections. Gloo's own TCP accepts any peer.
#pragma once

#include <gloo/context.h>

#include <memory>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::gloo_plugin {

// Returns a context that runs one collective at a time, with unbound buffers only. Collectives
// throw if a link fails. Both ends send and receive in the same order, so messages need no tags.
std::shared_ptr<gloo::Context> ContextOverLinks(const hora_plugin_group& group);

}  // namespace hora::gloo_plugin
