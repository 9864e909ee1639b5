# hora_torch_module(<name> <folder> [DEPENDS <folder>...]): PyTorch operators as hora/<name>.so.
#
# PyTorch's headers are taken from the user's environment, even if the build is isolated from it (see
# package_folders.py). The library uses only the stable C ABI of HORA_TORCH_TARGET, so it loads into
# any later PyTorch.
#
#   HORA_TORCH_OPS        AUTO (build when the headers are found), ON (or fail), OFF
#   HORA_TORCH_DIRECTORY  the folder of PyTorch's package, with include/ and lib/
include_guard(GLOBAL)
include(OptionalParts)

set(HORA_TORCH_OPS AUTO CACHE STRING "Build the PyTorch operators: AUTO, ON or OFF")
set(HORA_TORCH_DIRECTORY "" CACHE PATH "Folder of the PyTorch package; detected if empty")
set_property(CACHE HORA_TORCH_OPS PROPERTY STRINGS AUTO ON OFF)

set(HORA_TORCH_TARGET 0x020a000000000000) # 2.10, the first stable ABI with strings and lists

# Sets <result> to the package's folder, or to "" and <why> to the reason.
function(hora_find_torch result why)
  set(${result} "" PARENT_SCOPE)
  set(folders "${HORA_TORCH_DIRECTORY}")
  if(NOT folders)
    execute_process(
      COMMAND "${Python_EXECUTABLE}" "${CMAKE_CURRENT_FUNCTION_LIST_DIR}/package_folders.py"
      OUTPUT_VARIABLE folders OUTPUT_STRIP_TRAILING_WHITESPACE)
    list(TRANSFORM folders APPEND /torch)
  endif()
  foreach(folder IN LISTS folders)
    if(NOT EXISTS "${folder}/lib/libtorch_cpu.so")
      continue()
    endif()
    file(STRINGS "${folder}/version.py" line REGEX "^__version__ = ")
    string(REGEX REPLACE "[^0-9]*([0-9]+\\.[0-9]+).*" "\\1" version "${line}")
    if(version VERSION_LESS 2.10)
      set(${why} "PyTorch ${version} in ${folder} is older than 2.10" PARENT_SCOPE)
      return()
    endif()
    set(${result} "${folder}" PARENT_SCOPE)
    return()
  endforeach()
  list(JOIN folders " " searched)
  message(STATUS "hora: searched for PyTorch in ${searched}")
  set(${why} "the build did not find PyTorch" PARENT_SCOPE)
endfunction()

function(hora_torch_module name folder)
  cmake_parse_arguments(PARSE_ARGV 2 arg "" "" "DEPENDS")
  if(NOT HORA_BUILD_PYTHON)
    return()
  elseif(NOT HORA_TORCH_OPS)
    hora_omit(${name} "HORA_TORCH_OPS is ${HORA_TORCH_OPS}")
    return()
  endif()
  string(COMPARE NOTEQUAL "${HORA_TORCH_OPS}" AUTO is_required)
  find_package(Python 3.10 REQUIRED COMPONENTS Interpreter)
  hora_find_torch(torch why)
  if(NOT torch)
    if(NOT is_required)
      hora_omit(${name} "${why}")
      return()
    endif()
    message(FATAL_ERROR "HORA_TORCH_OPS is on, but: ${why}; set HORA_TORCH_DIRECTORY")
  endif()
  message(STATUS "hora: PyTorch operators for ${torch}")
  file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.cc")
  add_library(${name} MODULE ${sources})
  set_target_properties(${name} PROPERTIES PREFIX "" SUFFIX ".so" INTERPROCEDURAL_OPTIMIZATION OFF
                                           SKIP_BUILD_RPATH ON)
  target_compile_definitions(${name} PRIVATE TORCH_TARGET_VERSION=${HORA_TORCH_TARGET})
  hora_include_only(${name} PRIVATE "${torch}/include" torch)
  target_link_libraries(${name} PRIVATE hora_options)
  foreach(dependency IN LISTS arg_DEPENDS)
    target_link_libraries(${name} PRIVATE hora_${dependency})
  endforeach()
  # LibTorch also exports some functions of the C++ library, which are not part of its stable ABI.
  target_link_libraries(${name} PRIVATE -lstdc++)
  # The soname is the same in every version, so the loader uses the library that is already loaded.
  target_link_libraries(${name} PRIVATE "${torch}/lib/libtorch_cpu.so")
  target_link_options(${name} PRIVATE LINKER:--exclude-libs,ALL LINKER:--allow-shlib-undefined
                                            LINKER:-z,defs)
  hora_install_optional(${name} ${name} ${is_required})
endfunction()
