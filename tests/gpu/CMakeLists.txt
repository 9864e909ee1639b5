# Tests that need a GPU (`make test-gpu`). Built if nvcc is found, and skipped without a GPU.
include(GoogleTest)

file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*_test.cc")
# Includes the backend conformance checks, to run them against NCCL.
add_executable(gpu_test ${sources}
                        "${PROJECT_SOURCE_DIR}/tests/cpp/collectives/backend_conformance.cc")
target_link_libraries(gpu_test PRIVATE hora_collectives hora_simulated_device GTest::gtest_main)
hora_compile_together(gpu_test)
gtest_discover_tests(gpu_test DISCOVERY_MODE PRE_TEST TEST_PREFIX "gpu/" PROPERTIES TIMEOUT 120)

add_executable(pack_bench pack_bench.cc)
target_link_libraries(pack_bench PRIVATE hora_cuda)

foreach(program gpu_test pack_bench)
  target_link_libraries(${program} PRIVATE hora_options ${CMAKE_DL_LIBS})
  target_include_directories(${program} PRIVATE "${PROJECT_SOURCE_DIR}/tests")
  target_compile_definitions(${program} PRIVATE HORA_PLUGINS="${PROJECT_BINARY_DIR}/plugins")
  add_dependencies(${program} hora_cuda_plugin)
endforeach()
