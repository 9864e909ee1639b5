// A transport for Gloo over hora's connections. Gloo's own TCP believes whoever calls its port.
#pragma once

#include <gloo/context.h>

#include <memory>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::gloo_plugin {

// For one collective at a time, of those with unbound buffers; they throw when a link fails. Two
// ranks send and receive in the same order there, so a stream of bytes needs no tags.
std::shared_ptr<gloo::Context> ContextOverLinks(const hora_plugin_group& group);

}  // namespace hora::gloo_plugin
