# Simulates negotiation in large jobs, using the real state machine for every rank.
add_executable(coordinator coordinator.cc live_bytes.cc
                           "${PROJECT_SOURCE_DIR}/tests/cpp/sim/lockstep.cc")
target_include_directories(coordinator PRIVATE "${PROJECT_SOURCE_DIR}/tests/cpp"
                                               "${CMAKE_CURRENT_SOURCE_DIR}")
target_link_libraries(coordinator PRIVATE hora_options hora_negotiation)
set_target_properties(coordinator PROPERTIES RUNTIME_OUTPUT_DIRECTORY
                                             "${PROJECT_BINARY_DIR}/benchmarks")

# Counts the cache lines that a shared-memory allreduce transfers. The sources are compiled with
# ThreadSanitizer's instrumentation, but cache_lines.cc receives the calls in place of its runtime.
if(NOT HORA_SANITIZE)
  set(core "${PROJECT_SOURCE_DIR}/csrc/hora")
  file(GLOB traced_sources CONFIGURE_DEPENDS "${core}/collectives/shm/*.cc" "${core}/shm/*.cc")
  add_library(traced_shm OBJECT ${traced_sources} "${core}/collectives/check_call.cc"
                                "${core}/collectives/chunks.cc" "${core}/collectives/single_rank.cc")
  target_link_libraries(traced_shm PUBLIC hora_options hora_base hora_tensor hora_wire)
  target_compile_options(traced_shm PRIVATE -O1 -fsanitize=thread -fno-builtin -w)
  add_executable(cache_lines cache_lines.cc)
  target_link_libraries(cache_lines PRIVATE traced_shm)
  target_link_options(cache_lines PRIVATE LINKER:--wrap=memcpy,--wrap=memmove)
  set_target_properties(cache_lines PROPERTIES RUNTIME_OUTPUT_DIRECTORY
                                               "${PROJECT_BINARY_DIR}/benchmarks")
endif()
