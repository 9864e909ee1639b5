# Labels the tests. ctest runs this script after it has listed them in <folder>_test_TESTS.
#
# extended  The name of the suite or of the instantiation ends in "Extended". `make test` leaves
#           these tests to `make test-extended`.
# asan-ci   The test is defined in one of asan_sources: the tests of the code that parses network
#           input, and of the code that copies between host and device.
# tsan-ci   The line above the test is "// CTest label: tsan-ci". A parameterized test also needs
#           that line above an instantiation. These tests cover each path of the engine and the
#           transport on one layout. Do not label a test that needs a fast machine, or one that
#           breaks a connection through its descriptor, which ThreadSanitizer reports as a race.
cmake_policy(VERSION 3.24)

# build-asan-ci in tools/ci_stages.mk must build these folders.
set(asan_sources
    control/*.cc cuda/*.cc membership/*.cc net/*.cc parameter_server/*.cc wire/*.cc
    collectives/device_*.cc collectives/nccl_*.cc collectives/network_backend_test.cc
    collectives/packed_chunks_test.cc collectives/staged_*.cc kernels/packing_test.cc
    engine/device_*.cc engine/direct_calls_test.cc engine/gpu_*.cc engine/hosts_test.cc
    engine/p2p_lane_test.cc engine/unauthenticated_peers_test.cc)
set(tsan_comment "// CTest label: tsan-ci")

set(identifier "[A-Za-z0-9_]+")
set(test_macro "\n[A-Z_]*TEST[A-Z_]*\\([ \n]*(${identifier}),[ \n]*(${identifier})")

# Sets LABEL/FOLDER/A/B for each TEST(A, B) or INSTANTIATE_TEST_SUITE_P(A, B, ...) that follows
# `comment` in the files that match `glob`.
function(find_tests label glob comment)
  file(GLOB sources RELATIVE "${CMAKE_CURRENT_LIST_DIR}" "${CMAKE_CURRENT_LIST_DIR}/${glob}")
  if(NOT sources)
    message(FATAL_ERROR "label ${label}: no file matches ${glob}. Update labels.cmake")
  endif()
  foreach(source IN LISTS sources)
    get_filename_component(folder "${source}" DIRECTORY)
    file(READ "${CMAKE_CURRENT_LIST_DIR}/${source}" text)
    string(REGEX MATCHALL "${comment}${test_macro}" definitions "${text}")
    foreach(definition IN LISTS definitions)
      string(REGEX MATCH "${test_macro}" unused "${definition}")
      set(${label}/${folder}/${CMAKE_MATCH_1}/${CMAKE_MATCH_2} TRUE PARENT_SCOPE)
    endforeach()
    string(REGEX REPLACE "${comment}${test_macro}" "" rest "${text}")
    if(comment AND rest MATCHES "// CTest label")
      message(FATAL_ERROR "${source}: invalid label. Put \"${comment}\" directly above a test")
    endif()
  endforeach()
endfunction()

function(label_test folder test)
  if(NOT test MATCHES "^${folder}/(${identifier}/)?(${identifier})\\.(${identifier})")
    message(FATAL_ERROR "${test}: the name is not FOLDER/[INSTANTIATION/]SUITE.TEST")
  endif()
  set(prefix "${CMAKE_MATCH_1}") # the instantiation and a slash, or empty
  set(suite "${CMAKE_MATCH_2}")
  set(name "${CMAKE_MATCH_3}")
  set(labels "")
  if(suite MATCHES "Extended$" OR prefix MATCHES "Extended/$")
    list(APPEND labels extended)
  endif()
  foreach(label asan-ci tsan-ci)
    if(DEFINED ${label}/${folder}/${suite}/${name}
       AND (NOT prefix OR DEFINED ${label}/${folder}/${prefix}${suite}))
      list(APPEND labels ${label})
    endif()
  endforeach()
  if(labels)
    set_tests_properties("${test}" PROPERTIES LABELS "${labels}")
  endif()
endfunction()

foreach(glob IN LISTS asan_sources)
  find_tests(asan-ci "${glob}" "")
endforeach()
find_tests(tsan-ci "*/*.cc" "${tsan_comment}")

file(GLOB folders RELATIVE "${CMAKE_CURRENT_LIST_DIR}" "${CMAKE_CURRENT_LIST_DIR}/*")
foreach(folder IN LISTS folders)
  foreach(test IN LISTS ${folder}_test_TESTS)
    label_test(${folder} "${test}")
  endforeach()
endforeach()
