// Forwards to byte_stream_ops.h.
#pragma once

#include "hora/collectives/byte_stream_ops.h"
