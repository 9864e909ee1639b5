# One library per folder, lower layers first. A folder may use only its DEPENDS and their
# dependencies. A pipeline stage never depends on another stage.
include(HoraLibrary)
include(TorchOperators)
include(Plugins)

hora_library(base)
hora_library(tensor      DEPENDS base)
hora_library(division    DEPENDS base)

hora_library(kernels     DEPENDS base tensor)
hora_library(wire        DEPENDS base tensor)
hora_library(shm         DEPENDS base tensor wire)
hora_library(observe     DEPENDS base tensor wire)
hora_library(net         DEPENDS base tensor wire kernels)
hora_library(cuda        DEPENDS base tensor kernels)

hora_library(queue       DEPENDS base tensor wire cuda)
hora_library(negotiation DEPENDS base tensor wire)
hora_library(membership  DEPENDS base tensor wire shm net)
hora_library(control     DEPENDS base tensor wire shm net)
hora_library(fusion      DEPENDS base tensor wire)
hora_library(collectives DEPENDS base tensor wire kernels shm net cuda)

hora_library(autotune    DEPENDS base wire)

hora_library(engine      DEPENDS membership queue negotiation control fusion collectives observe autotune)

hora_library(parameter_server DEPENDS base net)

hora_library(api DEPENDS engine)
target_include_directories(hora_api PUBLIC "${PROJECT_SOURCE_DIR}/include")

# libhora.so does not export fmt, so the extension module links this object too.
add_library(hora_fmt_code OBJECT base/format.cc)
target_link_libraries(hora_fmt_code PRIVATE hora_options)
target_sources(hora_base PRIVATE $<TARGET_OBJECTS:hora_fmt_code>)

hora_shared_library()

# libtorch_cpu.so exports its own copy of std::filesystem, which is not part of its stable ABI. As
# a separate object file, this user of std::filesystem stays out of _torch_ops.
set_source_files_properties(base/cgroup.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
hora_torch_module(_torch_ops torch_ops DEPENDS base tensor)
hora_python_module(_core bindings DEPENDS engine division parameter_server torch_ops)

set(HORA_PLUGINS ON CACHE STRING "Build the plugins whose libraries are installed: ON, CUDA (only that one), OFF")
hora_plugins()
hora_package_target()
target_link_libraries(hora_collectives PUBLIC ${CMAKE_DL_LIBS})

if(TARGET hora_net)
  find_package(OpenSSL 3 REQUIRED)
  get_target_property(hora_net_type hora_net TYPE)
  if(NOT hora_net_type STREQUAL "INTERFACE_LIBRARY")
    target_link_libraries(hora_net PRIVATE OpenSSL::SSL OpenSSL::Crypto)
  endif()
endif()

if(TARGET hora_membership)
  target_compile_definitions(hora_membership PRIVATE HORA_VERSION="${PROJECT_VERSION}")
endif()

foreach(folder IN ITEMS wire membership)
  if(TARGET hora_${folder})
    hora_schema(${folder})
  endif()
endforeach()

# Kernels are optimized even in debug and sanitizer builds. They never contract a*b+c into an FMA,
# because the scalar and all SIMD variants must give bitwise identical results.
if(TARGET hora_kernels)
  get_target_property(hora_kernels_type hora_kernels TYPE)
  if(NOT hora_kernels_type STREQUAL "INTERFACE_LIBRARY")
    target_compile_options(hora_kernels PRIVATE -O3 -ffp-contract=off)
  endif()
endif()

# All ranks must compute the same division, also on different processors.
target_compile_options(hora_division PRIVATE -ffp-contract=off)

# The latency of small operations is dominated by short calls within these and into Python and libc.
foreach(target IN ITEMS hora_queue hora_negotiation hora_fusion hora_wire hora_control hora_engine _core)
  if(TARGET ${target})
    target_compile_options(${target} PRIVATE "$<$<CONFIG:Release>:-O3;-fno-plt>")
  endif()
endforeach()

# Sanitizers double clang's optimization time, so optimize only the data path, and only with -O1.
if(HORA_SANITIZE)
  foreach(folder IN ITEMS kernels net collectives)
    target_compile_options(hora_${folder} PRIVATE -O1)
  endforeach()
endif()

include(CheckHeaders)
