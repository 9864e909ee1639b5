# Builds tests/cpp/<folder>/*.cc into <folder>_test. Each executable links the library of the same
# name, so that a test builds without the stages that it does not use.
include(GoogleTest)

# Folders that link other libraries than the one with their name.
set(links_sim negotiation)
set(links_engine engine support simulated_device)
set(links_collectives collectives simulated_device)
set(links_cuda cuda simulated_device)
set(links_shm_sim scheduler instrumented collectives)
set(links_cluster_sim scheduler engine)

# If the CUDA headers are installed, the plugin's code is tested against a fake CUDA runtime.
find_path(HORA_CUDA_RUNTIME_INCLUDE cuda_runtime.h HINTS "$ENV{CUDA_HOME}/include"
          /usr/local/cuda/include)
set(links_cuda_plugin none)
set(cuda_version 0)
if(HORA_CUDA_RUNTIME_INCLUDE)
  file(STRINGS "${HORA_CUDA_RUNTIME_INCLUDE}/cuda_runtime_api.h" cuda_version
       REGEX "^#define CUDART_VERSION")
  string(REGEX MATCH "[0-9]+" cuda_version "${cuda_version}")
endif()

# support/ holds fixtures (a group of engines as threads of one process), not tests.
file(GLOB support_sources CONFIGURE_DEPENDS support/*.cc)
if(support_sources)
  add_library(hora_support STATIC ${support_sources})
  target_link_libraries(hora_support PUBLIC hora_engine GTest::gtest)
  target_include_directories(hora_support PUBLIC "${CMAKE_CURRENT_SOURCE_DIR}")
endif()

# A GPU simulated with threads and host memory. Loaded modules find it in the executable.
file(GLOB simulated_sources CONFIGURE_DEPENDS simulated_device/*.cc)
add_library(hora_simulated_device STATIC ${simulated_sources})
target_link_libraries(hora_simulated_device PUBLIC hora_cuda hora_kernels)
hora_compile_together(hora_simulated_device)
target_include_directories(hora_simulated_device PUBLIC "${CMAKE_CURRENT_SOURCE_DIR}")

# A fake NCCL that tests load like the real library. It uses the executable's simulated streams.
add_library(fake_nccl MODULE fake_nccl/fake_nccl.cc fake_nccl/communicator.cc
                             fake_nccl/exchange.cc)
target_link_libraries(fake_nccl PRIVATE hora_options hora_kernels)
hora_compile_together(fake_nccl)
target_include_directories(fake_nccl PRIVATE "${CMAKE_CURRENT_SOURCE_DIR}")
target_link_options(fake_nccl PRIVATE LINKER:--exclude-libs,ALL)
add_library(partial_nccl MODULE fake_nccl/partial_nccl.cc)
target_link_libraries(partial_nccl PRIVATE hora_options)
target_include_directories(partial_nccl PRIVATE "${PROJECT_SOURCE_DIR}/csrc")

# Sanitizers double the optimization time.
set(test_optimization -O1)
if(HORA_SANITIZE)
  set(test_optimization -O0)
endif()

# Passes --wrap to the linker for each HORA_WRAP in the sources; see scheduler/wrap.h.
function(hora_wrap_functions target)
  foreach(source IN LISTS ARGN)
    file(STRINGS "${source}" lines REGEX "^HORA_WRAP\\(")
    string(REGEX MATCHALL "HORA_WRAP\\([A-Za-z0-9_]+" names "${lines}")
    list(TRANSFORM names REPLACE "HORA_WRAP\\(" "LINKER:--wrap=")
    if(names)
      target_link_options(${target} PUBLIC ${names})
      set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${source}")
    endif()
  endforeach()
endfunction()

if(NOT HORA_SANITIZE)
  # The seeded scheduler of shm_sim and cluster_sim.
  file(GLOB scheduler_sources CONFIGURE_DEPENDS scheduler/*.cc)
  add_library(hora_scheduler OBJECT ${scheduler_sources})
  target_link_libraries(hora_scheduler PUBLIC hora_base GTest::gtest)
  target_include_directories(hora_scheduler PUBLIC "${CMAKE_CURRENT_SOURCE_DIR}")
  target_compile_options(hora_scheduler PRIVATE ${test_optimization})
  hora_compile_together(hora_scheduler)
  hora_wrap_functions(hora_scheduler ${scheduler_sources})

  # The code that shm_sim checks, compiled again so that it reports its memory accesses. The linker
  # takes these definitions instead of those in the libraries, because object files come first.
  set(core "${PROJECT_SOURCE_DIR}/csrc/hora")
  file(GLOB instrumented_sources CONFIGURE_DEPENDS "${core}/collectives/shm/*.cc")
  list(FILTER instrumented_sources EXCLUDE REGEX "/nontemporal_copy\\.cc$")
  add_library(hora_instrumented OBJECT ${instrumented_sources} "${core}/shm/board.cc"
              "${core}/shm/core_spreading.cc" "${core}/tensor/byte_stream.cc")
  # A library passes these options, so that they follow those of hora_options.
  add_library(hora_instrumentation INTERFACE)
  target_compile_options(hora_instrumentation INTERFACE -O1 -fsanitize=thread -fno-builtin
                         -U_FORTIFY_SOURCE -w)
  target_link_libraries(hora_instrumented PRIVATE hora_options hora_collectives hora_instrumentation)
  target_link_options(hora_instrumented INTERFACE LINKER:--allow-multiple-definition)
  hora_compile_together(hora_instrumented)
endif()

function(hora_test_folder folder)
  file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${folder}/*.cc")
  set(links ${links_${folder}})
  if(NOT links)
    set(links ${folder})
  endif()
  if(NOT sources OR folder MATCHES "^(support|simulated_device|fake_nccl|scheduler)$")
    return()
  endif()
  if(HORA_SANITIZE AND "scheduler" IN_LIST links)
    return() # the sanitizers do not follow the scheduler's fibers
  endif()
  if(folder STREQUAL "cuda_plugin" AND cuda_version LESS 12080)
    message(STATUS "hora: the CUDA plugin is not tested without a GPU: no cuda_runtime.h of CUDA 12.8 or later")
    return()
  endif()
  add_executable(${folder}_test ${sources})
  target_include_directories(${folder}_test PRIVATE "${CMAKE_CURRENT_SOURCE_DIR}")
  target_link_libraries(${folder}_test PRIVATE hora_options GTest::gtest_main)
  hora_compile_together(${folder}_test)
  if("scheduler" IN_LIST links)
    hora_wrap_functions(${folder}_test ${sources})
  endif()
  # Compiling the tests takes longer than running them, and most run time is spent in the library.
  target_compile_options(${folder}_test PRIVATE ${test_optimization})
  foreach(link IN LISTS links)
    if(TARGET hora_${link})
      target_link_libraries(${folder}_test PRIVATE hora_${link})
    endif()
  endforeach()
  # Tests are listed when ctest starts, not when they are linked: a crash in one is a test failure.
  gtest_discover_tests(${folder}_test DISCOVERY_MODE PRE_TEST TEST_PREFIX "${folder}/")
endfunction()

file(GLOB folders CONFIGURE_DEPENDS RELATIVE "${CMAKE_CURRENT_SOURCE_DIR}" *)
foreach(folder IN LISTS folders)
  if(IS_DIRECTORY "${CMAKE_CURRENT_SOURCE_DIR}/${folder}")
    hora_test_folder(${folder})
  endif()
endforeach()
set_property(DIRECTORY APPEND PROPERTY TEST_INCLUDE_FILES "${CMAKE_CURRENT_SOURCE_DIR}/labels.cmake")

# This file computes the expected results byte by byte, which is too slow at -O0.
set_source_files_properties(collectives/backend_conformance.cc
                            PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS -O1)

# This file replaces operator new, so it needs its own translation unit.
set_source_files_properties(control/allocation_count.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)

if(TARGET cuda_plugin_test)
  target_sources(cuda_plugin_test
                 PRIVATE "${PROJECT_SOURCE_DIR}/csrc/hora/cuda/plugin/runtime.cc"
                         "${PROJECT_SOURCE_DIR}/csrc/hora/cuda/plugin/device_guard.cc")
  target_compile_definitions(cuda_plugin_test PRIVATE HORA_CUDA_ARCHITECTURES="80")
  target_include_directories(cuda_plugin_test PRIVATE "${PROJECT_SOURCE_DIR}/csrc")
  target_include_directories(cuda_plugin_test SYSTEM PRIVATE "${HORA_CUDA_RUNTIME_INCLUDE}")
endif()

if(TARGET collectives_test)
  target_sources(collectives_test PRIVATE support/simulated_network.cc)
  add_dependencies(collectives_test fake_nccl partial_nccl)
  set_target_properties(collectives_test PROPERTIES ENABLE_EXPORTS ON
                        BUILD_RPATH "${CMAKE_CURRENT_BINARY_DIR}")
  target_compile_definitions(collectives_test
                             PRIVATE HORA_FAKE_NCCL="$<TARGET_FILE_NAME:fake_nccl>"
                                     HORA_PARTIAL_NCCL="$<TARGET_FILE_NAME:partial_nccl>")
endif()

if(TARGET engine_test)
  add_dependencies(engine_test fake_nccl)
  set_target_properties(engine_test PROPERTIES ENABLE_EXPORTS ON
                        BUILD_RPATH "${CMAKE_CURRENT_BINARY_DIR}")
  target_compile_definitions(engine_test PRIVATE HORA_FAKE_NCCL="$<TARGET_FILE_NAME:fake_nccl>")
endif()

# Tests compare hora's NCCL declarations with nccl.h, from the system or from PyTorch's NCCL wheel.
# nccl.h includes the CUDA headers.
if(TARGET collectives_test)
  set(nccl_hints "$ENV{NCCL_HOME}/include")
  if(Python_SITELIB)
    list(APPEND nccl_hints "${Python_SITELIB}/nvidia/nccl/include")
  endif()
  find_path(HORA_NCCL_INCLUDE nccl.h HINTS ${nccl_hints})
  if(HORA_NCCL_INCLUDE AND HORA_CUDA_RUNTIME_INCLUDE)
    message(STATUS "hora: NCCL's interface is compared with ${HORA_NCCL_INCLUDE}/nccl.h")
    set_source_files_properties(
      collectives/nccl_api_test.cc
      PROPERTIES COMPILE_DEFINITIONS HORA_HAS_NCCL_HEADER=1
                 COMPILE_OPTIONS
                 "-isystem${HORA_NCCL_INCLUDE};-isystem${HORA_CUDA_RUNTIME_INCLUDE}")
  endif()
endif()
