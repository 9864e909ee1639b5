# Target `checkheaders`: checks that every header of csrc/hora is self-contained.
#
# In unity builds, a header shares a translation unit with one of the headers that it includes, and
# comes after it. That exposes no extra declarations, and halves the number of translation units.
include_guard(GLOBAL)

file(GLOB_RECURSE hora_headers CONFIGURE_DEPENDS RELATIVE "${PROJECT_SOURCE_DIR}/csrc"
     "${PROJECT_SOURCE_DIR}/csrc/hora/*.h")
# A C++-only build has no Python or PyTorch headers.
list(FILTER hora_headers EXCLUDE REGEX "^hora/(bindings/|torch_ops/engine_call)")
# The headers of the plugins' libraries may be missing as well.
list(FILTER hora_headers EXCLUDE REGEX "^hora/collectives/(gloo|mpi|nccl)/")

# before_<header> is the header that precedes it. Each header precedes at most one other.
set(followed "")
if(HORA_UNITY_BUILD)
  foreach(header IN LISTS hora_headers)
    set(path "${PROJECT_SOURCE_DIR}/csrc/${header}")
    set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${path}") # for its includes
    file(STRINGS "${path}" includes REGEX "^#include \"hora/")
    foreach(include IN LISTS includes)
      string(REGEX REPLACE "^#include \"([^\"]+)\".*" "\\1" include "${include}")
      if(include IN_LIST hora_headers AND NOT include IN_LIST followed)
        set(before_${header} "${include}")
        list(APPEND followed "${include}")
        break()
      endif()
    endforeach()
  endforeach()
endif()

foreach(last IN LISTS hora_headers)
  if(last IN_LIST followed)
    continue()
  endif()
  set(content "")
  set(header "${last}")
  while(header)
    string(PREPEND content "#include \"${header}\"\n")
    set(header "${before_${header}}")
  endwhile()
  set(source "${PROJECT_BINARY_DIR}/checkheaders/${last}.cc")
  file(CONFIGURE OUTPUT "${source}" CONTENT "${content}" @ONLY)
  list(APPEND hora_header_sources "${source}")
endforeach()

if(hora_header_sources)
  get_property(libraries GLOBAL PROPERTY HORA_LIBRARIES)
  add_library(checkheaders OBJECT EXCLUDE_FROM_ALL ${hora_header_sources})
  target_compile_options(checkheaders PRIVATE -O0 -g0 -U_FORTIFY_SOURCE)
  target_link_libraries(checkheaders PRIVATE hora_options ${libraries})
else()
  add_custom_target(checkheaders)
endif()
