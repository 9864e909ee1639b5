# hora_shared_library(): libhora.so, which contains all folder libraries, and its CMake package.
#
# The library implements the C++ API of include/hora. The Python extension module links it too, so
# that the core is compiled and installed once. The component "python" holds the files of a wheel.
include_guard(GLOBAL)
include(CMakePackageConfigHelpers)
include(GNUInstallDirs)

# libhora.so loads the plugins from its own folder.
if(HORA_BUILD_PYTHON)
  set(hora_library_folder hora)
  set(hora_include_folder hora/include)
  set(hora_cmake_folder hora/share/cmake/hora)
else()
  set(hora_library_folder "${CMAKE_INSTALL_LIBDIR}")
  set(hora_include_folder "${CMAKE_INSTALL_INCLUDEDIR}")
  set(hora_cmake_folder "${CMAKE_INSTALL_LIBDIR}/cmake/hora")
endif()

# With HORA_SELF_CONTAINED, --gc-sections drops the unused parts of libstdc++ that need a newer glibc.
function(hora_link_standard_library target)
  if(HORA_SELF_CONTAINED)
    target_link_options(${target} PRIVATE -static-libstdc++ LINKER:--gc-sections)
  endif()
endfunction()

function(hora_shared_library)
  get_property(libraries GLOBAL PROPERTY HORA_LIBRARIES)
  list(TRANSFORM libraries REPLACE "(.+)" "$<TARGET_OBJECTS:\\1>" OUTPUT_VARIABLE objects)
  add_library(hora SHARED ${objects})
  add_library(hora::hora ALIAS hora)
  target_link_libraries(hora PRIVATE ${libraries})
  target_compile_features(hora INTERFACE cxx_std_20)
  target_include_directories(hora INTERFACE "$<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include>"
                                            "$<INSTALL_INTERFACE:${hora_include_folder}>")
  set(exports "${PROJECT_SOURCE_DIR}/cmake/exports.map")
  target_link_options(hora PRIVATE "LINKER:--version-script=${exports}" LINKER:-Bsymbolic)
  set_target_properties(hora PROPERTIES LINK_DEPENDS "${exports}")
  hora_link_standard_library(hora)
  # conda's linker resolves a library's RPATH inside its sysroot, where it finds no OpenSSL.
  if(NOT HORA_SELF_CONTAINED)
    foreach(folder IN LISTS CMAKE_INSTALL_RPATH)
      target_link_options(hora INTERFACE "LINKER:-rpath-link,${folder}")
    endforeach()
  endif()

  install(TARGETS hora EXPORT hora LIBRARY DESTINATION "${hora_library_folder}" COMPONENT python)
  install(DIRECTORY "${PROJECT_SOURCE_DIR}/include/" DESTINATION "${hora_include_folder}"
          COMPONENT python)
  install(EXPORT hora NAMESPACE hora:: FILE hora-config.cmake DESTINATION "${hora_cmake_folder}"
          COMPONENT python)
  set(version_file "${PROJECT_BINARY_DIR}/hora-config-version.cmake")
  # A program that asks for an earlier version still compiles.
  write_basic_package_version_file("${version_file}" COMPATIBILITY SameMajorVersion)
  install(FILES "${version_file}" DESTINATION "${hora_cmake_folder}" COMPONENT python)
endfunction()
