// Generates a plugin's C function table from a C++ class. No exception crosses the C interface.
#pragma once

#include <cstddef>
#include <cstdio>
#include <exception>
#include <stdexcept>
#include <string>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::plugin {

// A library's version text, and the reason why this process cannot use it (empty if it can).
struct Description {
  std::string text;
  std::string unavailable_reason;
};

// Runs `call` and returns 0. If `call` throws, stores the message in `error` and returns 1.
template <class Call>
int CatchExceptions(hora_plugin_error* error, Call&& call) noexcept {
  try {
    call();
    return 0;
  } catch (const std::exception& exception) {
    std::snprintf(error->text, sizeof(error->text), "%s", exception.what());
  } catch (...) {
    std::snprintf(error->text, sizeof(error->text), "unknown exception");
  }
  return 1;
}

// Adapts a method to a C function with the signature (group, parameters..., error).
template <auto kMethod>
struct MethodCall;

template <class Group, class... Parameters, void (Group::*kMethod)(Parameters...)>
struct MethodCall<kMethod> {
  static int Run(void* group, Parameters... parameters, hora_plugin_error* error) {
    return CatchExceptions(error, [&] { (static_cast<Group*>(group)->*kMethod)(parameters...); });
  }
};

// Returns the function table for `Group`, which is constructed from a hora_plugin_group. `Group`
// has one method per collective, Abort() noexcept, static Describe() and static Reduces(element)
// noexcept. Exceptions from the other members become error messages.
template <class Group>
constexpr hora_plugin TableOf(const char* name, bool uses_links = false) {
  return {
      .abi = HORA_PLUGIN_ABI,
      .name = name,
      .uses_links = uses_links ? 1 : 0,
      .describe =
          [](char* text, std::size_t bytes, hora_plugin_error* error) {
            return CatchExceptions(error, [&] {
              const Description description = Group::Describe();
              std::snprintf(text, bytes, "%s", description.text.c_str());
              if (!description.unavailable_reason.empty())
                throw std::runtime_error(description.unavailable_reason);
            });
          },
      .create =
          [](const hora_plugin_group* options, void** group, hora_plugin_error* error) {
            return CatchExceptions(error, [&] { *group = new Group(*options); });
          },
      .destroy =
          [](void* group) {
            hora_plugin_error ignored;
            CatchExceptions(&ignored, [&] { delete static_cast<Group*>(group); });
          },
      .abort = [](void* group) { static_cast<Group*>(group)->Abort(); },
      .reduces = [](hora_plugin_element element) { return Group::Reduces(element) ? 1 : 0; },
      .allreduce = MethodCall<&Group::Allreduce>::Run,
      .broadcast = MethodCall<&Group::Broadcast>::Run,
      .allgather = MethodCall<&Group::Allgather>::Run,
      .alltoall = MethodCall<&Group::Alltoall>::Run,
  };
}

}  // namespace hora::plugin
