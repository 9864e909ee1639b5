# Simulates negotiation in large jobs, using the real state machine for every rank.
add_executable(coordinator coordinator.cc live_bytes.cc
                           "${PROJECT_SOURCE_DIR}/tests/cpp/sim/lockstep.cc")
target_include_directories(coordinator PRIVATE "${PROJECT_SOURCE_DIR}/tests/cpp"
                                               "${CMAKE_CURRENT_SOURCE_DIR}")
target_link_libraries(coordinator PRIVATE hora_options hora_negotiation)
set_target_properties(coordinator PROPERTIES RUNTIME_OUTPUT_DIRECTORY
                                             "${PROJECT_BINARY_DIR}/benchmarks")
