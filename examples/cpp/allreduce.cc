// Sums an array over all ranks, and then finds a maximum within a subgroup.
//
//   horarun -np 2 build/allreduce
#include <hora/communicator.h>

#include <cstdio>
#include <vector>

namespace {

int Fail(const hora::Status& status) {
  std::fprintf(stderr, "%s\n", status.message().c_str());
  return 1;
}

}  // namespace

int main() {
  const hora::Result<hora::Communicator> world = hora::Communicator::Init();
  if (!world.ok()) return Fail(world.status());

  std::vector<float> values(1000, static_cast<float>(world->rank() + 1));
  if (hora::Status status = world->Allreduce(values); !status.ok()) return Fail(status);

  // The even ranks form one group, and the odd ranks another.
  const hora::Result<hora::Communicator> half = world->Split(world->rank() % 2);
  if (!half.ok()) return Fail(half.status());
  int highest = world->rank();
  hora::Work work = half->AllreduceAsync({&highest, 1}, hora::ReduceOp::kMax);
  // The program could compute something else here.
  if (hora::Status status = work.Wait(); !status.ok()) return Fail(status);

  std::printf("rank %d of %d: the sum is %g, and the highest rank of its half is %d\n",
              world->rank(), world->size(), values[0], highest);
  return 0;
}
