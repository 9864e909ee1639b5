# hora_library(<folder> [DEPENDS <folder>...]): one static library per folder of csrc/hora.
#
# - The library contains every .cc file below the folder; the next build picks up new files.
# - A folder without sources becomes an interface library. A missing folder is skipped.
# - DEPENDS names folders. tools/check_layers.py checks #include lines against it.
include_guard(GLOBAL)
include(BillOfMaterials)
include(SharedLibrary)

# Unity builds parse the headers once per batch of sources. A full build takes a third of the time;
# an incremental build takes longer.
set(unity_default OFF)
if(CMAKE_BUILD_TYPE STREQUAL "Release")
  set(unity_default ON)
endif()
if(DEFINED HORA_TOGETHER) # the former name of the option
  set(unity_default ${HORA_TOGETHER})
  unset(HORA_TOGETHER CACHE)
  unset(HORA_UNITY_BUILD CACHE)
endif()
option(HORA_UNITY_BUILD "Compile the sources of each folder together" ${unity_default})

function(hora_compile_together target)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${HORA_UNITY_BUILD}
                                             UNITY_BUILD_BATCH_SIZE 14)
endfunction()

function(hora_library folder)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "" "DEPENDS")
  if(NOT IS_DIRECTORY "${CMAKE_CURRENT_SOURCE_DIR}/${folder}")
    return()
  endif()
  file(GLOB_RECURSE sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.cc")
  list(FILTER sources EXCLUDE REGEX "(_bench|/base/format)\\.cc$")
  list(FILTER sources EXCLUDE REGEX "/collectives/(gloo|mpi)/|/cuda/plugin/") # plugins: see Plugins.cmake
  set(target hora_${folder})
  set(public PUBLIC)
  if(sources)
    hora_simd_variants(sources)
    add_library(${target} STATIC ${sources})
    # exports.map selects the symbols that libhora.so exports.
    set_target_properties(${target} PROPERTIES CXX_CLANG_TIDY "${HORA_CLANG_TIDY_COMMAND}"
                                               CXX_VISIBILITY_PRESET default)
    target_compile_options(${target} PRIVATE -fno-semantic-interposition)
    hora_compile_together(${target})
    # One translation unit per folder compiles fastest. The extension module keeps smaller ones,
    # because its small calls would execute more instructions.
    set_target_properties(${target} PROPERTIES UNITY_BUILD_BATCH_SIZE 0)
  else()
    add_library(${target} INTERFACE)
    set(public INTERFACE)
  endif()
  target_link_libraries(${target} ${public} hora_options)
  foreach(dependency IN LISTS arg_DEPENDS)
    if(TARGET hora_${dependency})
      target_link_libraries(${target} ${public} hora_${dependency})
    endif()
  endforeach()
  set_property(GLOBAL APPEND PROPERTY HORA_LIBRARIES ${target})
endfunction()

# Adds the instruction set flags to sources named *avx2.cc, *avx512.cc and *neon.cc, or removes them
# from the list on other architectures. The variant is selected at run time.
function(hora_simd_variants list_name)
  set(x86_avx2 -mavx2 -mfma -mf16c)
  set(x86_avx512 ${x86_avx2} -mavx512f -mavx512bw -mavx512vl -mavx512dq)
  foreach(source IN LISTS ${list_name})
    if(source MATCHES "[_/](avx2|avx512)\\.cc$")
      set(flags ${x86_${CMAKE_MATCH_1}})
      set(architecture "x86_64|amd64|AMD64")
    elseif(source MATCHES "[_/]neon\\.cc$")
      set(flags "") # part of the aarch64 baseline
      set(architecture "aarch64|arm64")
    else()
      continue()
    endif()
    if(CMAKE_SYSTEM_PROCESSOR MATCHES "^(${architecture})$")
      set_source_files_properties("${source}" PROPERTIES COMPILE_OPTIONS "${flags}")
    else()
      list(REMOVE_ITEM ${list_name} "${source}")
    endif()
  endforeach()
  set(${list_name} ${${list_name}} PARENT_SCOPE)
endfunction()

# hora_schema(<folder>): compiles each x.fbs below it into <build>/generated/hora/.../x_generated.h.
function(hora_schema folder)
  file(GLOB_RECURSE schemas CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.fbs")
  if(NOT schemas)
    return()
  endif()
  foreach(schema IN LISTS schemas)
    cmake_path(GET schema STEM stem)
    cmake_path(GET schema PARENT_PATH directory)
    cmake_path(RELATIVE_PATH directory)
    set(output "${PROJECT_BINARY_DIR}/generated/hora/${directory}")
    add_custom_command(
      OUTPUT "${output}/${stem}_generated.h"
      COMMAND ${hora_flatc} --cpp --scoped-enums -o "${output}" "${schema}"
      DEPENDS "${schema}" ${hora_flatc}
      COMMENT "Compiling schema hora/${directory}/${stem}.fbs"
      VERBATIM)
    list(APPEND headers "${output}/${stem}_generated.h")
  endforeach()
  add_custom_target(hora_${folder}_schema DEPENDS ${headers})
  get_target_property(type hora_${folder} TYPE)
  set(public PUBLIC)
  if(type STREQUAL "INTERFACE_LIBRARY")
    set(public INTERFACE)
  endif()
  target_include_directories(hora_${folder} SYSTEM ${public} "${PROJECT_BINARY_DIR}/generated")
  target_link_libraries(hora_${folder} ${public} hora::flatbuffers)
  add_dependencies(hora_${folder} hora_${folder}_schema)
endfunction()

# hora_python_module(<name> <folder> DEPENDS <folder>...): the extension module, installed into
# the Python package. It finds its DEPENDS in libhora.so. Torch is not needed: tensors are read
# through DLPack.
function(hora_python_module name folder)
  file(GLOB_RECURSE sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.cc")
  if(NOT HORA_BUILD_PYTHON)
    return()
  endif()
  if(NOT sources)
    message(STATUS "hora: csrc/hora/${folder} has no sources yet, hora.${name} is not built")
    return()
  endif()
  set(PYBIND11_FINDPYTHON ON)
  find_package(Python 3.10 REQUIRED COMPONENTS Interpreter Development.Module)
  find_package(pybind11 2.13 CONFIG REQUIRED)
  # NO_EXTRAS: stripping happens at install, and link-time optimization gains nothing over
  # libraries that were compiled without it.
  pybind11_add_module(${name} MODULE NO_EXTRAS ${sources} $<TARGET_OBJECTS:hora_fmt_code>)
  hora_compile_together(${name})
  target_link_libraries(${name} PRIVATE hora_options hora)
  target_link_options(${name} PRIVATE LINKER:--exclude-libs,ALL)
  hora_link_standard_library(${name})
  set_property(TARGET ${name} APPEND PROPERTY INSTALL_RPATH "$ORIGIN")
  set_target_properties(${name} PROPERTIES BUILD_RPATH_USE_ORIGIN ON)
  install(TARGETS ${name} LIBRARY DESTINATION hora COMPONENT python)
  hora_bill_of_materials()
endfunction()

# Target `hora_python`: builds the binaries that the Python package ships, without the tests.
function(hora_package_target)
  add_custom_target(hora_python)
  foreach(part IN ITEMS hora _core _torch_ops hora_cuda_plugin hora_gloo hora_mpi_ompi hora_mpi_mpich)
    if(TARGET ${part})
      add_dependencies(hora_python ${part})
    endif()
  endforeach()
endfunction()
