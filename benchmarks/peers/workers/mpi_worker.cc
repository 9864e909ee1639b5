// Benchmark worker for Open MPI, MPICH and Intel MPI. Compiled once against each mpi.h.
#include <mpi.h>

#include "worker.h"

namespace peers {
namespace {

class Mpi final : public Library {
 public:
  Mpi() {
    MPI_Comm_rank(MPI_COMM_WORLD, &rank_);
    MPI_Comm_size(MPI_COMM_WORLD, &size_);
  }
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void Barrier() override { MPI_Barrier(MPI_COMM_WORLD); }

  void Prepare(Case& test_case) override {
    if (test_case.type != Type::kFloat32) throw Unsupported("MPI has no 16-bit float types");
    if (test_case.mode != "default") throw Unsupported("mode " + test_case.mode);
    case_ = test_case;
    part_ = static_cast<int>(test_case.count) / size_;
  }

  void Run() override {
    const int count = static_cast<int>(case_.count);
    int result = MPI_SUCCESS;
    switch (case_.op) {
      case Op::kAllreduce:
        result = MPI_Allreduce(MPI_IN_PLACE, case_.output, count, MPI_FLOAT, MPI_SUM, World());
        break;
      case Op::kBroadcast:
        result = MPI_Bcast(case_.output, count, MPI_FLOAT, 0, World());
        break;
      case Op::kAllgather:
        result =
            MPI_Allgather(case_.input, part_, MPI_FLOAT, case_.output, part_, MPI_FLOAT, World());
        break;
      case Op::kReducescatter:
        result =
            MPI_Reduce_scatter_block(case_.input, case_.output, part_, MPI_FLOAT, MPI_SUM, World());
        break;
      case Op::kAlltoall:
        result =
            MPI_Alltoall(case_.input, part_, MPI_FLOAT, case_.output, part_, MPI_FLOAT, World());
        break;
    }
    if (result != MPI_SUCCESS) throw std::runtime_error("MPI error " + std::to_string(result));
  }

 private:
  static MPI_Comm World() { return MPI_COMM_WORLD; }

  int rank_ = 0;
  int size_ = 1;
  Case case_;
  int part_ = 0;
};

}  // namespace
}  // namespace peers

int main(int argc, char** argv) {
  if (argc < 2) return 2;
  MPI_Init(&argc, &argv);
  peers::Mpi library;
  const int status = peers::Serve(library, argv[1]);
  MPI_Finalize();
  return status;
}
