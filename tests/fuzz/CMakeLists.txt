# One libFuzzer target per decoder of untrusted input: <decoder>_fuzz.cc builds <decoder>_fuzz.
# To add a target, add a file here; tools/run_fuzzers.sh finds it.
if(NOT CMAKE_CXX_COMPILER_ID MATCHES "Clang")
  message(FATAL_ERROR "HORA_BUILD_FUZZERS needs clang; use tools/run_fuzzers.sh")
endif()

# Instrument the libraries under test for coverage-guided fuzzing.
set(decoders kernels wire net control membership parameter_server)
foreach(decoder IN LISTS decoders)
  target_compile_options(hora_${decoder} PRIVATE -fsanitize=fuzzer-no-link)
endforeach()
list(TRANSFORM decoders PREPEND hora_)

file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*_fuzz.cc")
foreach(source IN LISTS sources)
  cmake_path(GET source STEM name)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE hora_options ${decoders})
  target_compile_options(${name} PRIVATE -fsanitize=fuzzer-no-link)
  target_link_options(${name} PRIVATE -fsanitize=fuzzer)
endforeach()
