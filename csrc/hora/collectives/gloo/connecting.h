// How Gloo's ranks connect, so that one can give up waiting for another.
#pragma once

#include <gloo/context.h>

#include <memory>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::gloo_plugin {

// Blocks until this rank has a connection with each other one. Throws what Gloo throws, and within
// 0.1 s once the group's store fails. Only the calling thread uses the store.
std::shared_ptr<gloo::Context> Connect(const hora_plugin_group& group);

}  // namespace hora::gloo_plugin
