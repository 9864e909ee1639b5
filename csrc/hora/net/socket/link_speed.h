// The speed of the network cards behind an interface, as the kernel reports it.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

namespace hora {

// Returns the speed in Mbit/s of a physical interface, or of a bond, bridge or VLAN on such
// interfaces, and 0 if it is unknown. Returns nullopt for any other interface, and for all those of
// a virtual machine, whose reported speeds say nothing about the network. Only tests override
// `root`.
std::optional<int> PhysicalLinkSpeed(const std::string& interface,
                                     const std::filesystem::path& root = "/");

}  // namespace hora
