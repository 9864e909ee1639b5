# Third-party libraries. Each comes from the first source that has it:
#
#   1. CMAKE_PREFIX_PATH, the system, or the active conda environment;
#   2. its repository on GitHub, at a pinned commit (not OpenSSL);
#   3. the distribution's packages, unpacked into the build folder (Debian and Ubuntu, without root).
#
# Only OpenSSL is linked at run time. expected and flatbuffers are headers, and base/format.cc
# compiles fmt into hora.
#
#   hora::fmt  hora::expected  hora::flatbuffers  hora_flatc   (flatc: executable or target)
#   GTest::gtest_main  benchmark::benchmark                    (tests and benchmarks only)
include_guard(GLOBAL)
include(FetchContent)
find_package(Threads REQUIRED)

# Declares a pinned repository. A header-only library names a SOURCE_SUBDIR that does not exist, so
# that its own CMake project, with tests and install rules, is not added to ours.
macro(hora_declare name repository commit)
  FetchContent_Declare(${name} GIT_REPOSITORY "https://github.com/${repository}.git"
                       GIT_TAG ${commit} ${ARGN})
endmacro()

hora_declare(fmt fmtlib/fmt 40626af88bd7df9a5fb80be7b25ac85b122d6c21 # 11.2.0
             SOURCE_SUBDIR headers-only)
hora_declare(expected TartanLlama/expected 292eff8bd8ee230a7df1d6a1c00c4ea0eb2f0362 # 1.1.0
             SOURCE_SUBDIR headers-only)
hora_declare(flatbuffers google/flatbuffers 187240970746d00bbd26b0f5873ed54d2477f9f3) # 25.9.23
hora_declare(googletest google/googletest 52eb8108c5bdec04579160ae17225d66034bd723) # 1.17.0
hora_declare(benchmark google/benchmark eddb0241389718a23a42db6af5f0164b6e0139af) # 1.9.4

set(hora_deb_openssl libssl-dev)
set(hora_deb_fmt libfmt-dev)
set(hora_deb_expected libexpected-dev)
set(hora_deb_flatbuffers libflatbuffers-dev flatbuffers-compiler)
set(hora_deb_googletest libgtest-dev)
set(hora_deb_benchmark libbenchmark-dev)
set(hora_conda_openssl openssl)
set(hora_conda_fmt fmt)
set(hora_conda_expected cpp-expected)
set(hora_conda_flatbuffers flatbuffers)
set(hora_conda_googletest gtest gmock)
set(hora_conda_benchmark benchmark)

# hora_find_<name> sets hora_<name>_at to a location of the library if it is installed.
macro(hora_find_openssl)
  find_package(OpenSSL 3 QUIET)
  if(OPENSSL_FOUND)
    set(hora_openssl_at "${OPENSSL_INCLUDE_DIR}")
  else() # forget partial results, so that headers and libraries come from one place
    foreach(variable IN ITEMS INCLUDE_DIR SSL_LIBRARY CRYPTO_LIBRARY)
      unset(OPENSSL_${variable} CACHE)
    endforeach()
  endif()
endmacro()

macro(hora_find_fmt)
  find_package(fmt 9 CONFIG QUIET)
  if(TARGET fmt::fmt-header-only)
    get_target_property(hora_fmt_at fmt::fmt-header-only INTERFACE_INCLUDE_DIRECTORIES)
  endif()
endmacro()

macro(hora_find_expected)
  find_path(HORA_EXPECTED_INCLUDE tl/expected.hpp)
  set(hora_expected_at "${HORA_EXPECTED_INCLUDE}")
endmacro()

# Generated code compiles only with the headers of the same version, so flatc must be next to them.
macro(hora_find_flatbuffers)
  find_path(HORA_FLATBUFFERS_INCLUDE flatbuffers/flatbuffers.h)
  find_program(HORA_FLATC flatc HINTS "${HORA_FLATBUFFERS_INCLUDE}/../bin")
  if(HORA_FLATBUFFERS_INCLUDE AND HORA_FLATC)
    set(hora_flatbuffers_at "${HORA_FLATBUFFERS_INCLUDE}")
    set(hora_flatc "${HORA_FLATC}")
  else()
    unset(HORA_FLATBUFFERS_INCLUDE CACHE)
    unset(HORA_FLATC CACHE)
  endif()
endmacro()

macro(hora_find_googletest)
  find_package(GTest QUIET)
  if(TARGET GTest::gtest_main)
    get_target_property(hora_googletest_at GTest::gtest INTERFACE_INCLUDE_DIRECTORIES)
  endif()
endmacro()

macro(hora_find_benchmark)
  find_package(benchmark QUIET)
  if(TARGET benchmark::benchmark)
    set(hora_benchmark_at "${benchmark_DIR}")
  endif()
endmacro()

# Looks for the libraries in hora_missing, and removes those that are installed from that list.
macro(hora_find_missing origin)
  foreach(name IN LISTS hora_missing)
    if(NOT HORA_FORCE_FETCH OR name STREQUAL "openssl")
      cmake_language(CALL hora_find_${name})
    endif()
    if(hora_${name}_at)
      message(STATUS "hora: ${name}: ${origin} (${hora_${name}_at})")
      list(REMOVE_ITEM hora_missing ${name})
    endif()
  endforeach()
endmacro()

# Sets <result> to whether the sources of <name> are already there or GitHub is reachable.
function(hora_can_fetch result name)
  string(TOUPPER "FETCHCONTENT_SOURCE_DIR_${name}" given)
  if(${given} OR EXISTS "${CMAKE_BINARY_DIR}/_deps/${name}-src/CMakeLists.txt")
    set(${result} TRUE PARENT_SCOPE)
    return()
  endif()
  if(NOT DEFINED hora_has_github)
    execute_process(
      COMMAND "${CMAKE_COMMAND}" -E env GIT_TERMINAL_PROMPT=0 git ls-remote -q
              https://github.com/fmtlib/fmt.git HEAD
      TIMEOUT 15 OUTPUT_QUIET ERROR_QUIET RESULT_VARIABLE status)
    string(COMPARE EQUAL "${status}" 0 hora_has_github)
    set(hora_has_github ${hora_has_github} PARENT_SCOPE)
    if(NOT hora_has_github)
      message(STATUS "hora: git cannot reach github.com")
    endif()
  endif()
  set(${result} ${hora_has_github} PARENT_SCOPE)
endfunction()

# Sets <result> to the packages of <kind> (deb, conda) that provide the libraries in hora_missing.
function(hora_missing_packages result kind)
  set(packages "")
  foreach(name IN LISTS hora_missing)
    list(APPEND packages ${hora_${kind}_${name}})
  endforeach()
  set(${result} ${packages} PARENT_SCOPE)
endfunction()

set(hora_missing openssl fmt expected flatbuffers)
if(HORA_BUILD_TESTS)
  list(APPEND hora_missing googletest)
endif()
if(HORA_BUILD_BENCHMARKS)
  list(APPEND hora_missing benchmark)
endif()
if(HORA_SELF_CONTAINED)
  set(OPENSSL_USE_STATIC_LIBS ON)
endif()

# 1. Installed libraries. conda's compilers have their own C library, so they need conda's libraries.
string(FIND "${CMAKE_CXX_COMPILER}" "$ENV{CONDA_PREFIX}/" conda_position)
if(IS_DIRECTORY "$ENV{CONDA_PREFIX}" AND conda_position EQUAL 0)
  list(APPEND CMAKE_PREFIX_PATH "$ENV{CONDA_PREFIX}")
endif()
hora_find_missing("installed")
if(hora_missing AND IS_DIRECTORY "$ENV{CONDA_PREFIX}" AND NOT CMAKE_CROSSCOMPILING)
  list(APPEND CMAKE_PREFIX_PATH "$ENV{CONDA_PREFIX}")
  hora_find_missing("from the conda environment")
  list(POP_BACK CMAKE_PREFIX_PATH)
endif()
if(IS_DIRECTORY "$ENV{CONDA_PREFIX}" AND hora_openssl_at STREQUAL "$ENV{CONDA_PREFIX}/include")
  list(APPEND CMAKE_INSTALL_RPATH "$ENV{CONDA_PREFIX}/lib") # the system's OpenSSL may be older
endif()

# 2. Pinned sources.
set(FLATBUFFERS_BUILD_TESTS OFF)
set(FLATBUFFERS_BUILD_FLATLIB OFF)
set(FLATBUFFERS_BUILD_FLATHASH OFF)
set(FLATBUFFERS_INSTALL OFF)
set(INSTALL_GTEST OFF)
set(BENCHMARK_ENABLE_TESTING OFF)
set(BENCHMARK_ENABLE_INSTALL OFF)
set(BENCHMARK_ENABLE_WERROR OFF)
foreach(name IN LISTS hora_missing)
  if(name STREQUAL "openssl")
    continue()
  endif()
  hora_can_fetch(can_fetch ${name})
  if(can_fetch)
    message(STATUS "hora: ${name}: fetched at its pinned commit")
    FetchContent_MakeAvailable(${name})
    set(hora_${name}_at "${${name}_SOURCE_DIR}/include")
    list(REMOVE_ITEM hora_missing ${name})
    if(name STREQUAL "flatbuffers")
      # flatc runs on a few small files only, so its compile time matters more than its speed.
      target_compile_options(flatc PRIVATE -w -O0 -fno-sanitize=all)
      set(hora_flatc flatc)
    endif()
  endif()
endforeach()

# 3. The distribution's packages. At run time hora uses the system's libssl, which gets updates.
set(hora_unpack_output "apt-get is not available for this target")
find_program(HORA_APT_GET apt-get)
if(hora_missing AND HORA_APT_GET AND NOT CMAKE_CROSSCOMPILING AND NOT HORA_FORCE_FETCH)
  hora_missing_packages(packages deb)
  execute_process(
    COMMAND bash "${PROJECT_SOURCE_DIR}/tools/gather_libraries.sh" "${CMAKE_BINARY_DIR}/packages"
            ${packages}
    TIMEOUT 600 OUTPUT_VARIABLE hora_unpack_output ERROR_VARIABLE hora_unpack_output)
  list(PREPEND CMAKE_PREFIX_PATH "${CMAKE_BINARY_DIR}/packages/usr")
  hora_find_missing("unpacked from the distribution's packages")
endif()

if(hora_missing)
  hora_missing_packages(deb deb)
  hora_missing_packages(conda conda)
  list(JOIN hora_missing ", " names)
  list(JOIN deb " " deb)
  list(JOIN conda " " conda)
  message(FATAL_ERROR
    "hora cannot find or download these libraries: ${names} (it needs OpenSSL 3 and fmt 9 or "
    "newer). Install them in one of these ways, then build again:\n"
    "  Debian 12, Ubuntu 24.04 or newer: apt-get install ${deb}\n"
    "  conda, without root: conda install -c conda-forge ${conda}\n"
    "  offline: run tools/gather_libraries.sh FOLDER on a machine with a network,\n"
    "    copy FOLDER to this machine, and set CMAKE_PREFIX_PATH=FOLDER/usr\n"
    "The attempt to unpack the distribution's packages reported:\n"
    "${hora_unpack_output}")
endif()

# Adds only <parent>/<folder> to the headers of <target>. The parent, such as /usr/include or the
# include folder of conda or PyTorch, may hold other versions of other libraries, or of the C library.
# SYSTEM keeps our warning flags from applying to the headers.
function(hora_include_only target scope parent folder)
  set(links "${PROJECT_BINARY_DIR}/headers/${folder}")
  file(MAKE_DIRECTORY "${links}")
  file(CREATE_LINK "${parent}/${folder}" "${links}/${folder}" SYMBOLIC)
  target_include_directories(${target} SYSTEM ${scope} "${links}")
endfunction()

foreach(name IN ITEMS fmt expected flatbuffers)
  add_library(hora_${name} INTERFACE)
  add_library(hora::${name} ALIAS hora_${name})
endforeach()
hora_include_only(hora_fmt INTERFACE "${hora_fmt_at}" fmt)
hora_include_only(hora_expected INTERFACE "${hora_expected_at}" tl)
hora_include_only(hora_flatbuffers INTERFACE "${hora_flatbuffers_at}" flatbuffers)
target_link_libraries(hora_options INTERFACE hora::fmt hora::expected Threads::Threads)
