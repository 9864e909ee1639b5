# The plugins and the PyTorch operators are optional: they never prevent the installation.
#
# In place of an omitted <name>.so, the package contains <name>_omitted.txt with the reason. pip
# hides the output of the build, so `hora check` and the error messages read that file. `make test`
# prints the files of <build>/omitted last, to show what was not tested.
include_guard(GLOBAL)

set(hora_omitted_folder "${PROJECT_BINARY_DIR}/omitted")
file(REMOVE_RECURSE "${hora_omitted_folder}")
file(MAKE_DIRECTORY "${hora_omitted_folder}")
install(DIRECTORY "${hora_omitted_folder}/" DESTINATION "${hora_library_folder}" COMPONENT python)

# Records that <name>.so is not built.
function(hora_omit name reason)
  message(STATUS "hora: ${name}.so is not built: ${reason}")
  file(WRITE "${hora_omitted_folder}/${name}_omitted.txt" "${reason}\n")
endfunction()

# Installs <target>, whose file is <name>.so. If it fails to compile or link, the build omits it,
# unless <is_required> or HORA_WERROR is true.
function(hora_install_optional target name is_required)
  install(TARGETS ${target} LIBRARY DESTINATION "${hora_library_folder}" COMPONENT python OPTIONAL)
  if(is_required OR HORA_WERROR)
    return()
  endif()
  foreach(property IN ITEMS CXX_COMPILER_LAUNCHER CUDA_COMPILER_LAUNCHER CXX_LINKER_LAUNCHER)
    get_property(launcher TARGET ${target} PROPERTY ${property})
    set_property(TARGET ${target} PROPERTY ${property}
                 bash "${CMAKE_CURRENT_FUNCTION_LIST_DIR}/optional_step.sh"
                 "${hora_omitted_folder}/${name}_omitted.txt" ${launcher})
  endforeach()
endfunction()
