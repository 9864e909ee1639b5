// Request loop of the native workers. A worker reads a request from a pipe, times a collective of
// its library and replies on another pipe. It blocks in read() between requests, so that it does
// not disturb the measurements of other peers.
//
// Request, one line:  run OP DTYPE BYTES MODE SAMPLES CALLS CHECK
//   OP      allreduce, allgather, broadcast, reducescatter, alltoall
//   BYTES   the larger of a rank's input and output size, as in nccl-tests
//   MODE    "default", or a library-specific variant
//   CALLS   back-to-back calls in each of SAMPLES samples; a barrier precedes each sample
//   CHECK   1: also run on known values before and after timing, and count incorrect elements
// Reply, one line:  ok WRONG T1 T2 …   microseconds per call of each sample
//                   unsupported REASON
//                   error REASON
// The worker exits on "quit" or end of file. Each rank sends its own reply.
#pragma once

#include <sched.h>
#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <sstream>
#include <stdexcept>
#include <string>
#include <vector>

#include "values.h"

namespace peers {

class Unsupported : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

// A library under test. Prepare may throw Unsupported; any failure throws std::exception.
class Library {
 public:
  virtual ~Library() = default;
  virtual int rank() const = 0;
  virtual int size() const = 0;
  // Called once per request, before Run. May replace the buffers with the library's own memory.
  virtual void Prepare(Case& test_case) = 0;
  virtual void Run() = 0;
  virtual void Barrier() = 0;
};

// A page-aligned buffer that never shrinks, so that later requests cause no page faults.
class Buffer {
 public:
  std::byte* Reserve(std::size_t bytes) {
    if (bytes > capacity_) {
      memory_.reset(
          static_cast<std::byte*>(std::aligned_alloc(4096, (bytes + 4095) / 4096 * 4096)));
      capacity_ = bytes;
      std::memset(memory_.get(), 0, bytes);
    }
    return memory_.get();
  }

 private:
  struct Free {
    void operator()(std::byte* memory) const { std::free(memory); }
  };
  std::unique_ptr<std::byte[], Free> memory_;
  std::size_t capacity_ = 0;
};

// Pins the calling thread to one allowed core. Cores are assigned to ranks round-robin.
inline void PinTo(int rank) {
  cpu_set_t allowed;
  if (sched_getaffinity(0, sizeof(allowed), &allowed) != 0) return;
  int skip = rank % CPU_COUNT(&allowed);
  for (int core = 0; core < CPU_SETSIZE; ++core) {
    if (!CPU_ISSET(core, &allowed) || skip-- > 0) continue;
    CPU_ZERO(&allowed);
    CPU_SET(core, &allowed);
    sched_setaffinity(0, sizeof(allowed), &allowed);
    return;
  }
}

struct Request {
  Case test_case;
  int samples = 1;
  int calls = 1;
  bool check = false;
};

inline Request ParseRequest(const std::string& line, int ranks) {
  std::istringstream fields(line);
  std::string verb, op, type;
  std::size_t bytes = 0;
  Request request;
  fields >> verb >> op >> type >> bytes >> request.test_case.mode >> request.samples >>
      request.calls >> request.check;
  if (!fields || verb != "run") throw std::runtime_error("invalid request: " + line);
  const char* ops[] = {"allreduce", "allgather", "broadcast", "reducescatter", "alltoall"};
  const char* types[] = {"float32", "float16", "bfloat16"};
  int index = 0;
  while (index < 5 && op != ops[index]) ++index;
  if (index == 5) throw Unsupported("operation " + op);
  request.test_case.op = static_cast<Op>(index);
  for (index = 0; index < 3 && type != types[index];) ++index;
  if (index == 3) throw Unsupported("element type " + type);
  request.test_case.type = static_cast<Type>(index);
  request.test_case.count = bytes / request.test_case.element_bytes();
  const bool parts =
      request.test_case.op != Op::kAllreduce && request.test_case.op != Op::kBroadcast;
  if (parts) request.test_case.count -= request.test_case.count % static_cast<std::size_t>(ranks);
  if (request.test_case.count == 0) throw Unsupported("fewer elements than ranks");
  return request;
}

inline std::string Execute(Library& library, Request request, Buffer& first, Buffer& second) {
  Case& test_case = request.test_case;
  test_case.input = first.Reserve(test_case.bytes());
  const bool in_place = test_case.op == Op::kAllreduce || test_case.op == Op::kBroadcast;
  test_case.output = in_place ? test_case.input : second.Reserve(test_case.bytes());
  library.Prepare(test_case);
  const Values values(test_case, library.rank(), library.size());
  std::size_t wrong = 0;
  const auto check = [&] {
    if (!request.check) return;
    values.Fill();
    library.Barrier();
    library.Run();
    wrong += values.CountWrong();
  };
  check();
  values.Clear();
  std::vector<double> times;
  for (int sample = -1; sample < request.samples; ++sample) {  // sample -1 is the warmup
    library.Barrier();
    const auto start = std::chrono::steady_clock::now();
    for (int i = 0; i < request.calls; ++i) library.Run();
    const std::chrono::duration<double, std::micro> elapsed =
        std::chrono::steady_clock::now() - start;
    if (sample >= 0) times.push_back(elapsed.count() / request.calls);
  }
  check();
  std::ostringstream reply;
  reply << "ok " << wrong;
  for (const double time : times) reply << ' ' << time;
  return reply.str();
}

// Serves requests from `folder`/in.RANK and writes the replies to `folder`/out.RANK.
inline int Serve(Library& library, const std::string& folder) {
  const std::string name = std::to_string(library.rank());
  std::FILE* in = std::fopen((folder + "/in." + name).c_str(), "r");
  std::FILE* out = std::fopen((folder + "/out." + name).c_str(), "w");
  if (in == nullptr || out == nullptr) {
    std::fprintf(stderr, "failed to open the pipes in %s\n", folder.c_str());
    return 1;
  }
  Buffer first, second;
  char line[512];
  std::fprintf(out, "ready %d\n", library.size());
  std::fflush(out);
  while (std::fgets(line, sizeof(line), in) != nullptr && std::strncmp(line, "quit", 4) != 0) {
    std::string reply;
    try {
      reply = Execute(library, ParseRequest(line, library.size()), first, second);
    } catch (const Unsupported& error) {
      reply = std::string("unsupported ") + error.what();
    } catch (const std::exception& error) {
      reply = std::string("error ") + error.what();
    }
    std::fprintf(out, "%s\n", reply.c_str());
    std::fflush(out);
  }
  return 0;
}

}  // namespace peers
