# Generates hora/sbom.cdx.json, the CycloneDX software bill of materials for vulnerability scanners.
include_guard(GLOBAL)

# Sets <result> to the version that the macros matching <pattern> define in a header of <target>.
function(hora_version_in result target header pattern)
  get_target_property(folder ${target} INTERFACE_INCLUDE_DIRECTORIES)
  file(STRINGS "${folder}/${header}" numbers REGEX "^#define ${pattern} [0-9]+")
  list(TRANSFORM numbers REPLACE ".* " "")
  list(JOIN numbers "." version)
  set(${result} "${version}" PARENT_SCOPE)
endfunction()

function(hora_bill_of_materials)
  hora_version_in(fmt hora::fmt fmt/core.h FMT_VERSION)
  if(NOT fmt)
    hora_version_in(fmt hora::fmt fmt/base.h FMT_VERSION)
  endif()
  string(REGEX REPLACE "^([0-9]+)(..)(..)$" "\\1.\\2.\\3" fmt "${fmt}") # 90100 -> 9.01.00
  string(REPLACE ".0" "." fmt "${fmt}")
  hora_version_in(expected hora::expected tl/expected.hpp "TL_EXPECTED_VERSION_[A-Z]+")
  hora_version_in(flatbuffers hora::flatbuffers flatbuffers/base.h "FLATBUFFERS_VERSION_[A-Z]+")
  set(components fmtlib/fmt@${fmt} tartanllama/expected@${expected} openssl/openssl@${OPENSSL_VERSION}
                 google/flatbuffers@${flatbuffers} pybind/pybind11@${pybind11_VERSION})
  list(TRANSFORM components REPLACE "^(.+)/(.+)@(.*)$"
       [[{"type": "library", "name": "\2", "version": "\3", "purl": "pkg:github/\1/\2@\3"}]])
  list(JOIN components ",\n    " components)
  file(CONFIGURE OUTPUT "${PROJECT_BINARY_DIR}/sbom.cdx.json" CONTENT [[
{
  "bomFormat": "CycloneDX",
  "specVersion": "1.5",
  "metadata": {"component": {"type": "library", "name": "hora", "version": "@PROJECT_VERSION@"}},
  "components": [
    @components@
  ]
}
]] @ONLY)
  install(FILES "${PROJECT_BINARY_DIR}/sbom.cdx.json" DESTINATION hora COMPONENT python)
endfunction()
