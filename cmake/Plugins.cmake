# hora_plugin(<name> <folder> [INCLUDES <directory>] [LIBRARIES <library>...] [DEFINITIONS ...]):
# builds <name>.so, which implements csrc/hora/collectives/plugin/plugin_abi.h with a collective
# library. The plugin links only LIBRARIES, and is loaded on demand at run time.
include_guard(GLOBAL)

include(CudaPlugin)
include(OptionalParts)

function(hora_plugin name folder)
  cmake_parse_arguments(PARSE_ARGV 2 arg "" "" "INCLUDES;LIBRARIES;DEFINITIONS")
  file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.cc")
  add_library(${name} MODULE ${sources})
  hora_compile_together(${name})
  set_target_properties(
    ${name} PROPERTIES PREFIX "" SUFFIX ".so" INTERPROCEDURAL_OPTIMIZATION OFF
                       LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/plugins"
                       INSTALL_RPATH_USE_LINK_PATH ON)
  target_include_directories(${name} SYSTEM PRIVATE ${arg_INCLUDES})
  target_compile_definitions(${name} PRIVATE ${arg_DEFINITIONS})
  target_link_libraries(${name} PRIVATE hora_options ${arg_LIBRARIES})
  target_link_options(${name} PRIVATE LINKER:--exclude-libs,ALL)
  hora_install_optional(${name} ${name} FALSE)
endfunction()

# Uses the system's Gloo, because PyTorch ships its copy without headers.
function(hora_gloo_plugin)
  find_path(HORA_GLOO_INCLUDE gloo/rendezvous/context.h)
  find_library(HORA_GLOO_LIBRARY gloo)
  if(NOT HORA_GLOO_INCLUDE OR NOT HORA_GLOO_LIBRARY)
    hora_omit(hora_gloo "Gloo not found (Debian: libgloo-dev)")
    return()
  endif()
  message(STATUS "hora: Gloo plugin with ${HORA_GLOO_LIBRARY}")
  hora_plugin(hora_gloo collectives/gloo LIBRARIES "${HORA_GLOO_LIBRARY}")
  hora_include_only(hora_gloo PRIVATE "${HORA_GLOO_INCLUDE}" gloo)
  # For Pair::isConnected, which overrides a method only in some versions of Gloo.
  target_compile_options(hora_gloo
                         PRIVATE $<$<CXX_COMPILER_ID:Clang>:-Wno-inconsistent-missing-override>)
  # gcc does not vectorize the reductions at -O2.
  set_source_files_properties(collectives/gloo/reductions.cc PROPERTIES COMPILE_OPTIONS -O3)
endfunction()

# Builds against the headers of one MPI family. The library itself is selected at run time.
function(hora_mpi_plugin name family mark)
  string(TOUPPER "HORA_${family}_INCLUDE" variable)
  if(NOT DEFINED ${variable})
    foreach(folder IN LISTS ARGN)
      if(EXISTS "${folder}/mpi.h")
        file(STRINGS "${folder}/mpi.h" found REGEX "#define ${mark} " LIMIT_COUNT 1)
        if(found)
          set(${variable} "${folder}" CACHE PATH "Folder that contains the mpi.h of ${family}")
          break()
        endif()
      endif()
    endforeach()
  endif()
  if(NOT ${variable})
    hora_omit(${name} "mpi.h not found (Debian: lib${family}-dev; or set ${variable})")
    return()
  endif()
  message(STATUS "hora: MPI plugin for ${family} with ${${variable}}")
  # Skip the deprecated C++ bindings, which would require linking their library.
  hora_plugin(${name} collectives/mpi INCLUDES "${${variable}}"
              DEFINITIONS OMPI_SKIP_MPICXX=1 MPICH_SKIP_MPICXX=1)
endfunction()

function(hora_plugins)
  hora_cuda_plugin()
  if(NOT HORA_PLUGINS OR HORA_PLUGINS STREQUAL "CUDA")
    foreach(name IN ITEMS hora_gloo hora_mpi_ompi hora_mpi_mpich)
      hora_omit(${name} "HORA_PLUGINS is ${HORA_PLUGINS}")
    endforeach()
    return()
  endif()
  hora_gloo_plugin()
  set(lib "/usr/lib/${CMAKE_LIBRARY_ARCHITECTURE}")
  set(include "/usr/include/${CMAKE_LIBRARY_ARCHITECTURE}")
  set(environment "")
  if(Python_EXECUTABLE) # headers installed by MPI wheels
    cmake_path(SET environment NORMALIZE "${Python_EXECUTABLE}/../../include")
  endif()
  hora_mpi_plugin(hora_mpi_ompi openmpi OMPI_MAJOR_VERSION ${environment}
                  "${lib}/openmpi/include" "/usr/include/openmpi-${CMAKE_SYSTEM_PROCESSOR}"
                  /usr/lib64/openmpi/include /usr/local/include /usr/include)
  hora_mpi_plugin(hora_mpi_mpich mpich MPICH_VERSION ${environment} "${include}/mpich"
                  "/usr/include/mpich-${CMAKE_SYSTEM_PROCESSOR}" /usr/local/include /usr/include)
endfunction()
