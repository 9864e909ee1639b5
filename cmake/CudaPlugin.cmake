# hora_cuda_plugin(): builds hora_cuda.so, which implements csrc/hora/cuda/cuda_abi.h. It links the
# CUDA runtime statically and needs only a driver. Include this file at file scope, because
# enable_language() cannot be called in a function.
#
# Without a usable CUDA Toolkit, build_backend.py makes pip install nvcc for the build.
#
#   HORA_CUDA                AUTO (build if nvcc is found), REQUIRED (fail otherwise), OFF
#   HORA_CUDA_ARCHITECTURES  GPUs that kernels are compiled for; by default all from 7.0 on
include_guard(GLOBAL)
include(OptionalParts)

set(HORA_CUDA AUTO CACHE STRING "Build the CUDA plugin: AUTO (if nvcc is found), REQUIRED, OFF")
set_property(CACHE HORA_CUDA PROPERTY STRINGS AUTO REQUIRED OFF)
# Earlier releases cached their default list, which would keep a reused build folder from the T4.
get_property(description CACHE HORA_CUDA_ARCHITECTURES PROPERTY HELPSTRING)
if(description STREQUAL "GPUs that kernels are compiled for"
   AND HORA_CUDA_ARCHITECTURES STREQUAL "80-real;90;100")
  unset(HORA_CUDA_ARCHITECTURES CACHE)
endif()
set(HORA_CUDA_ARCHITECTURES "" CACHE STRING "GPUs that kernels are compiled for; empty for all")
set(HORA_CUDA_SKIP_REASON "")
if(NOT HORA_CUDA)
  set(HORA_CUDA_SKIP_REASON "HORA_CUDA is ${HORA_CUDA}")
elseif(NOT HORA_CUDA MATCHES "^(AUTO|REQUIRED|ON)$") # ON means AUTO
  message(FATAL_ERROR "HORA_CUDA is ${HORA_CUDA}; expected AUTO, REQUIRED or OFF")
elseif(DEFINED HORA_PLUGINS AND NOT HORA_PLUGINS)
  set(HORA_CUDA_SKIP_REASON "HORA_PLUGINS is ${HORA_PLUGINS}")
elseif(HORA_SANITIZE)
  set(HORA_CUDA_SKIP_REASON "sanitizer builds do not support CUDA")
else()
  if(Python_EXECUTABLE AND NOT HORA_NVCC)
    execute_process(COMMAND "${CMAKE_COMMAND}" -E env "CXX=${CMAKE_CXX_COMPILER}"
                            "${Python_EXECUTABLE}" "${CMAKE_CURRENT_LIST_DIR}/build_backend.py"
                    OUTPUT_VARIABLE nvcc_from_pypi)
    if(nvcc_from_pypi)
      set(HORA_NVCC "${nvcc_from_pypi}" CACHE FILEPATH "" FORCE)
    endif()
  endif()
  if(NOT "$ENV{CUDACXX}" STREQUAL "") # CUDACXX names a program; the other variables name folders
    find_program(HORA_NVCC NAMES "$ENV{CUDACXX}")
  endif()
  find_program(HORA_NVCC nvcc HINTS ENV CUDA_HOME ENV CUDA_PATH
               PATHS /usr/local/cuda PATH_SUFFIXES bin)
  if(NOT HORA_NVCC)
    set(HORA_CUDA_SKIP_REASON "nvcc not found (omit pip's --no-build-isolation, or install CUDA Toolkit 12.8 or newer)")
  endif()
endif()

if(NOT HORA_CUDA_SKIP_REASON)
  if(NOT CMAKE_CUDA_COMPILER)
    set(CMAKE_CUDA_COMPILER "${HORA_NVCC}")
  endif()
  if(NOT CMAKE_CUDA_HOST_COMPILER)
    set(CMAKE_CUDA_HOST_COMPILER "${CMAKE_CXX_COMPILER}")
  endif()
  cmake_path(SET nvcc_libraries NORMALIZE "${CMAKE_CUDA_COMPILER}/../../lib")
  if(EXISTS "${nvcc_libraries}/libcudart_static.a") # the nvcc from PyPI searches only lib64
    string(JOIN ":" library_path "${nvcc_libraries}" $ENV{LIBRARY_PATH})
    set(ENV{LIBRARY_PATH} "${library_path}") # CMake's compiler check records it for the build
  endif()
  set(CMAKE_CUDA_ARCHITECTURES 90) # only for CMake's compiler checks
  # enable_language() ends the build if nvcc does not work with the host's compiler or C library.
  separate_arguments(cuda_flags UNIX_COMMAND "$ENV{CUDAFLAGS} ${CMAKE_CUDA_FLAGS}")
  if(NOT "$ENV{CUDAHOSTCXX}" STREQUAL "") # CMake prefers this variable too
    set(CMAKE_CUDA_HOST_COMPILER "$ENV{CUDAHOSTCXX}")
  endif()
  set(probe "${PROJECT_BINARY_DIR}/nvcc_probe")
  file(WRITE "${probe}.cu" "int main() {}\n")
  execute_process(COMMAND "${CMAKE_CUDA_COMPILER}" -ccbin "${CMAKE_CUDA_HOST_COMPILER}"
                          ${cuda_flags} "${probe}.cu" -o "${probe}"
                  RESULT_VARIABLE nvcc_status OUTPUT_VARIABLE nvcc_output ERROR_VARIABLE nvcc_output)
  if(nvcc_status EQUAL 0)
    enable_language(CUDA)
    if(CMAKE_CUDA_COMPILER_VERSION VERSION_LESS 12.8)
      set(HORA_CUDA_SKIP_REASON "CUDA ${CMAKE_CUDA_COMPILER_VERSION} is older than 12.8")
    endif()
    if(NOT CMAKE_CUDA20_STANDARD_COMPILE_OPTION) # CMake 3.25 lacks nvcc's C++20 flag
      set(CMAKE_CUDA20_STANDARD_COMPILE_OPTION "-std=c++20")
      set(CMAKE_CUDA20_EXTENSION_COMPILE_OPTION "-std=c++20")
    endif()
  else()
    set(HORA_CUDA_SKIP_REASON "${CMAKE_CUDA_COMPILER} does not work with ${CMAKE_CUDA_HOST_COMPILER}")
    if(nvcc_output MATCHES "[^\n]*(error|fatal|ld) *:[^\n]*")
      string(APPEND HORA_CUDA_SKIP_REASON ": ${CMAKE_MATCH_0}")
    endif()
    unset(HORA_NVCC CACHE) # the next configuration searches again
  endif()
endif()

# Sets `result` to machine code for the first architecture of each major version from 7.0 on that
# nvcc supports, because that code also runs on the later minor versions. The last one also gets
# PTX, which newer GPUs compile at first use.
function(hora_supported_cuda_architectures result)
  execute_process(COMMAND "${CMAKE_CUDA_COMPILER}" --list-gpu-code OUTPUT_VARIABLE listed
                  COMMAND_ERROR_IS_FATAL ANY)
  string(REGEX MATCHALL "[0-9]+" numbers "${listed}")
  list(FILTER numbers INCLUDE REGEX "^([7-9][0-9]|[0-9][0-9][0-9])$")
  list(REMOVE_DUPLICATES numbers)
  list(SORT numbers COMPARE NATURAL)
  set(selected "")
  set(previous_major "")
  foreach(number IN LISTS numbers)
    math(EXPR major "${number} / 10")
    # The integrated GPUs of Jetson boards need machine code of their own.
    if(NOT major STREQUAL previous_major
       OR (CMAKE_SYSTEM_PROCESSOR STREQUAL "aarch64" AND number MATCHES "^(72|87|101)$"))
      list(APPEND selected ${number})
    endif()
    set(previous_major ${major})
  endforeach()
  list(POP_BACK selected newest)
  list(TRANSFORM selected APPEND "-real")
  set(${result} ${selected} ${newest} PARENT_SCOPE)
endfunction()

function(hora_cuda_plugin)
  string(COMPARE EQUAL "${HORA_CUDA}" REQUIRED is_required)
  if(HORA_CUDA_SKIP_REASON)
    if(is_required AND NOT HORA_CUDA_SKIP_REASON MATCHES "^HORA_PLUGINS")
      message(FATAL_ERROR "HORA_CUDA is REQUIRED, but: ${HORA_CUDA_SKIP_REASON}")
    endif()
    hora_omit(hora_cuda "${HORA_CUDA_SKIP_REASON}")
    return()
  endif()
  if(NOT HORA_CUDA_ARCHITECTURES)
    hora_supported_cuda_architectures(HORA_CUDA_ARCHITECTURES)
  endif()
  list(JOIN HORA_CUDA_ARCHITECTURES " " architectures)
  message(STATUS "hora: CUDA plugin with nvcc ${CMAKE_CUDA_COMPILER_VERSION} for ${architectures}")
  file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/cuda/plugin/*.cc"
       "${CMAKE_CURRENT_SOURCE_DIR}/cuda/plugin/*.cu")
  add_library(hora_cuda_plugin MODULE ${sources})
  set_target_properties(
    hora_cuda_plugin
    PROPERTIES OUTPUT_NAME hora_cuda PREFIX "" SUFFIX ".so" INTERPROCEDURAL_OPTIMIZATION OFF
               LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/plugins"
               CUDA_STANDARD 20 CUDA_STANDARD_REQUIRED ON CUDA_EXTENSIONS OFF
               CUDA_VISIBILITY_PRESET hidden
               CUDA_RUNTIME_LIBRARY Static CUDA_COMPILER_LAUNCHER "${CMAKE_CXX_COMPILER_LAUNCHER}"
               CUDA_ARCHITECTURES "${HORA_CUDA_ARCHITECTURES}")
  target_include_directories(hora_cuda_plugin PRIVATE "${PROJECT_SOURCE_DIR}/csrc")
  target_include_directories(hora_cuda_plugin SYSTEM
                             PRIVATE ${CMAKE_CUDA_TOOLKIT_INCLUDE_DIRECTORIES})
  target_compile_definitions(
    hora_cuda_plugin PRIVATE "$<$<COMPILE_LANGUAGE:CXX>:HORA_CUDA_ARCHITECTURES=\"${architectures}\">")
  set(werror "$<BOOL:${HORA_WERROR}>")
  # Drivers before 550, which can run CUDA 12, cannot load kernels that are compressed for size.
  set(compresses "$<VERSION_GREATER_EQUAL:${CMAKE_CUDA_COMPILER_VERSION},13>")
  target_compile_options(
    hora_cuda_plugin
    PRIVATE
      "$<$<COMPILE_LANGUAGE:CXX>:-Wall;-Wextra;-Wshadow;-fstack-protector-strong>"
      "$<$<AND:${werror},$<COMPILE_LANGUAGE:CXX>>:-Werror>"
      # No FMA, so that results match the CPU. Kernels may call the core's constexpr functions.
      "$<$<COMPILE_LANGUAGE:CUDA>:-fmad=false;--expt-relaxed-constexpr>"
      "$<$<AND:${compresses},$<COMPILE_LANGUAGE:CUDA>>:--compress-mode=size>"
      "$<$<COMPILE_LANGUAGE:CUDA>:-Xcompiler=-Wall,-Wextra,-Wno-unknown-pragmas>"
      "$<$<AND:${werror},$<COMPILE_LANGUAGE:CUDA>>:-Werror=all-warnings>")
  target_link_options(hora_cuda_plugin PRIVATE LINKER:--exclude-libs,ALL LINKER:-z,relro
                      LINKER:-z,now)
  hora_install_optional(hora_cuda_plugin hora_cuda ${is_required})
endfunction()
