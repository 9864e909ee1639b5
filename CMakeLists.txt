# Top-level build file. csrc/hora/CMakeLists.txt defines the libraries, CMakePresets.json the build
# configurations, and `make help-all` lists the developer commands.
cmake_minimum_required(VERSION 3.24)

# The version is defined once, in the Python package.
file(STRINGS python/hora/version.py HORA_VERSION REGEX "^__version__ = ")
string(REGEX REPLACE ".*\"([0-9.]+).*" "\\1" HORA_VERSION "${HORA_VERSION}")

project(hora VERSION "${HORA_VERSION}" LANGUAGES CXX
        DESCRIPTION "Collective communication for data-parallel PyTorch")

option(HORA_BUILD_PYTHON "Build the Python extension module" "${SKBUILD}")
option(HORA_SELF_CONTAINED "Link OpenSSL and libstdc++ statically into the extension module" OFF)
option(HORA_BUILD_TESTS "Build the C++ tests" "${PROJECT_IS_TOP_LEVEL}")
option(HORA_BUILD_BENCHMARKS "Build the micro-benchmarks" OFF)
option(HORA_BUILD_FUZZERS "Build the libFuzzer targets (clang only)" OFF)
option(HORA_WERROR "Treat warnings, and a plugin that does not compile, as errors" OFF)
option(HORA_CLANG_TIDY "Run clang-tidy on every source that is compiled" OFF)
option(HORA_FORCE_FETCH "Fetch every dependency even when the system has it" OFF)
set(HORA_SANITIZE "" CACHE STRING "Sanitizers, e.g. address,undefined or thread")

list(APPEND CMAKE_MODULE_PATH "${PROJECT_SOURCE_DIR}/cmake")
include(Compiler)
include(Dependencies)

add_subdirectory(csrc/hora)

if(HORA_BUILD_TESTS)
  enable_testing()
  # Relative __FILE__ paths make test objects identical across clones, so ccache can reuse them.
  add_compile_options(
    "$<$<COMPILE_LANGUAGE:CXX>:-fmacro-prefix-map=${PROJECT_SOURCE_DIR}/=>")
  add_subdirectory(tests/cpp)
  if(TARGET hora_cuda_plugin)
    add_subdirectory(tests/gpu)
  endif()
endif()

if(HORA_BUILD_FUZZERS)
  add_subdirectory(tests/fuzz)
endif()

if(HORA_BUILD_BENCHMARKS AND EXISTS "${PROJECT_SOURCE_DIR}/benchmarks/micro")
  include(MicroBenchmarks)
  add_subdirectory(benchmarks/scaling)
endif()
