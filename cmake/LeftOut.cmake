# hora_leave_out(<message>): reports that a component is not built, and records the message in
# <build>/left_out.txt. `make test` prints that file last, to show what was not tested.
include_guard(GLOBAL)
file(WRITE "${PROJECT_BINARY_DIR}/left_out.txt" "")

function(hora_leave_out text)
  message(STATUS "hora: ${text}")
  file(APPEND "${PROJECT_BINARY_DIR}/left_out.txt" "${text}\n")
endfunction()
