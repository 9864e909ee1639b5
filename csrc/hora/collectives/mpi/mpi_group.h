// A process group that runs MPI's collectives.
#pragma once

#include <mpi.h>

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <vector>

#include "hora/collectives/mpi/mpi_process.h"
#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/plugin/plugin_table.h"

namespace hora::mpi_plugin {

// Owns an MPI communicator. Methods throw on an MPI error or when the group's timeout expires. The
// group is then unusable, and MPI may write to the buffers of the failed call until the process
// exits. Only Abort is thread-safe.
class MpiGroup {
 public:
  static plugin::Description Describe();
  // Returns true for sums and products of 32-bit and 64-bit types, and for min and max of signed
  // 32-bit and 64-bit integers. Min and max of floats would lose NaNs on some ranks. Common MPI
  // versions get the other integer cases wrong: Open MPI 4.1 saturates 8-bit and 16-bit sums, and
  // both it and MPICH 4.0 compare unsigned integers as signed.
  static bool Reduces(hora_plugin_element element) noexcept;

  // Blocks until all ranks of the group have joined.
  explicit MpiGroup(const hora_plugin_group& group);
  ~MpiGroup();
  MpiGroup(const MpiGroup&) = delete;
  MpiGroup& operator=(const MpiGroup&) = delete;

  void Abort() noexcept { aborted_ = true; }

  void Allreduce(void* buffer, std::uint64_t count, hora_plugin_element element);
  void Broadcast(void* buffer, std::uint64_t bytes, int root);
  void Allgather(const void* input, void* output, const std::uint64_t* bytes_by_rank);
  void Alltoall(const void* input, const std::uint64_t* bytes_to, void* output,
                const std::uint64_t* bytes_from);

 private:
  using Begin = std::function<void(std::vector<MPI_Request>& requests)>;

  void CreateCommunicator(const hora_plugin_group& group);
  // Calls `begin` on a thread that may call MPI, then polls until all requests have completed.
  void Complete(const Begin& begin);
  void AllreducePair(std::byte* data, std::uint64_t count, MPI_Datatype type, MPI_Op op);
  void Transfer(std::byte* data, std::uint64_t bytes, int peer, bool receives,
                std::vector<MPI_Request>& requests);

  const std::chrono::milliseconds timeout_;
  const int rank_;
  const int size_;
  void (*const on_wait_)();  // see hora_plugin_group
  MpiProcess& process_;
  MPI_Comm communicator_ = MPI_COMM_NULL;
  std::atomic<bool> aborted_{false};
  bool failed_ = false;
  std::vector<std::byte> operand_;  // the peer's operand in AllreducePair
};

}  // namespace hora::mpi_plugin
