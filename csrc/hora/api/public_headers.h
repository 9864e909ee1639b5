// Includes the public headers for their implementation, in which hora::Status is the internal class
// and hora::v1::Status the public one.
#pragma once

#define HORA_IMPLEMENTS_API

#include "hora/base/status.h"
#include "hora/communicator.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora::api {

// The public enums are prefixes of the internal ones, whose values never change.
static_assert(int(v1::StatusCode::kInternal) == int(StatusCode::kInternal));
static_assert(int(v1::DType::kComplex128) == int(DType::kComplex128));
static_assert(int(v1::ReduceOp::kProduct) == int(ReduceOp::kProduct));

inline v1::Status ToPublic(const Status& status) {
  if (status.ok()) return {};
  return {static_cast<v1::StatusCode>(status.code()), status.message(), status.ranks().ranks()};
}

}  // namespace hora::api
