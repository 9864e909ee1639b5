// Conversion of Python bytes to a JobKey.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/net/secure/job_key.h"

namespace hora::bindings {

// Raises UsageError if the length is wrong.
JobKey KeyFrom(const pybind11::bytes& bytes);

}  // namespace hora::bindings
