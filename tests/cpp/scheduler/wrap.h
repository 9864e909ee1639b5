// Replacement of library functions at link time.
#pragma once

// Defines a function that receives all calls of `name` from this executable's objects, and declares
// the original as __real_<name>. CMakeLists.txt passes --wrap=<name> for each use of the macro.
#define HORA_WRAP(name, Result, ...)            \
  extern "C" Result __real_##name(__VA_ARGS__); \
  extern "C" Result __wrap_##name(__VA_ARGS__)
