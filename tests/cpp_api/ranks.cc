// Scenarios for hora/communicator.h. Each rank computes the expected results itself.
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <complex>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <memory>
#include <numeric>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <type_traits>
#include <vector>

#include "scenarios.h"

namespace {

using hora::Buffer;
using hora::Communicator;
using hora::ConstBuffer;
using hora::DType;
using hora::ReduceOp;
using hora::Work;
using enum hora::StatusCode;
using namespace std::chrono_literals;
using Ints = std::vector<int>;
using Rows = std::vector<std::int64_t>;

static_assert(std::is_convertible_v<const Ints&, ConstBuffer>);
static_assert(std::is_convertible_v<std::span<int>, Buffer>);
static_assert(std::is_convertible_v<int (&)[2], Buffer>);
static_assert(!std::is_convertible_v<const Ints&, Buffer>);
static_assert(!std::is_convertible_v<Ints, Buffer>);
static_assert(!std::is_convertible_v<std::span<const int>, Buffer>);

// Ranges of a program, which do not declare whether they are views.
struct View {
  int* begin() const { return first; }
  int* end() const { return first + 1; }
  int* first;
};
struct Point {
  int* begin() { return coordinates; }
  int* end() { return coordinates + 3; }
  const int* begin() const { return coordinates; }
  const int* end() const { return coordinates + 3; }
  int coordinates[3];
};
struct Allocation {
  int* begin() const { return memory.get(); }
  int* end() const { return memory.get() + 1; }
  std::unique_ptr<int> memory;
};

// Returns how many of the asynchronous calls with an input accept an expression of type T.
template <class T>
constexpr int AcceptingCalls() {
#define ACCEPTS(Method, ...)                                                                 \
  int {                                                                                      \
    requires(Communicator group, Ints out) { group.Method(std::declval<T>(), __VA_ARGS__); } \
  }
  return ACCEPTS(AllreduceAsync, out) + ACCEPTS(ReduceAsync, out, 0, ReduceOp::kMin, "name") +
         ACCEPTS(ReduceScatterAsync, {out.data(), 1}) + ACCEPTS(AllgatherAsync, out) +
         ACCEPTS(AllgathervAsync, out, {1, 2}) + ACCEPTS(GatherAsync, {}, 0) +
         ACCEPTS(ScatterAsync, out, 0) + ACCEPTS(AlltoallAsync, out) +
         ACCEPTS(AlltoallvAsync, out, Rows(), Rows()) + ACCEPTS(SendAsync, 0);
}
template <class... T>
constexpr bool kAreAccepted = ((AcceptingCalls<T>() == 10) && ...);
template <class... T>
constexpr bool kAreRejected = ((AcceptingCalls<T>() == 0) && ...);
template <class T>
constexpr bool kIsBroadcast = requires(Communicator group) {
  group.BroadcastAsync(std::declval<T>(), 0);
};

static_assert(kAreRejected<Ints, const Ints, std::array<int, 2>, int[2], std::string, Allocation,
                           std::initializer_list<int>>);
static_assert(
    kAreAccepted<Ints&, const Ints&, int (&)[2], Allocation&, std::span<int>,
                 std::span<const int, 2>, std::string_view, View, Point, ConstBuffer, Buffer>);
static_assert(kIsBroadcast<View> && kIsBroadcast<Allocation&> && !kIsBroadcast<Allocation>);

// Returns `count` elements of the input of `rank`, starting at `first`.
Ints InputOf(int rank, int count, int first = 0) {
  Ints values(count);
  std::iota(values.begin(), values.end(), 1000000 * rank + first);
  return values;
}

Ints SumOfInputs(int ranks, int count, int first = 0) {
  Ints sums(count);
  for (int rank = 0; rank < ranks; ++rank) {
    const Ints input = InputOf(rank, count, first);
    for (int i = 0; i < count; ++i) sums[i] += input[i];
  }
  return sums;
}

Ints Concatenated(int ranks, const auto& part_of) {
  Ints all;
  for (int rank = 0; rank < ranks; ++rank) {
    const Ints part = part_of(rank);
    all.insert(all.end(), part.begin(), part.end());
  }
  return all;
}

// Calls the blocking and the asynchronous form of `Method`. `out` must then equal `expected`.
#define EXPECT_OUTPUT(expected, Method, ...)                                                  \
  for (const bool is_async : {false, true}) {                                                 \
    const Ints wanted = expected;                                                             \
    Ints out(wanted.size(), -1);                                                              \
    ExpectOk(is_async ? group.Method##Async(__VA_ARGS__).Wait() : group.Method(__VA_ARGS__)); \
    Expect(out == wanted, "wrong output of " #Method);                                        \
  }

void CollectivesOf(const Communicator& group, int n) {
  const int rank = group.rank(), size = group.size(), root = size - 1;
  const bool is_root = rank == root;
  const Ints in = InputOf(rank, n), wide = InputOf(rank, n * size);
  const Ints all = Concatenated(size, [&](int from) { return InputOf(from, n); });
  EXPECT_OUTPUT(SumOfInputs(size, n), Allreduce, in, out);
  EXPECT_OUTPUT(InputOf(size - 1, n), Allreduce, in, out, ReduceOp::kMax);
  EXPECT_OUTPUT(is_root ? InputOf(0, n) : Ints{-1}, Reduce, in, out, root, ReduceOp::kMin);
  EXPECT_OUTPUT(SumOfInputs(size, n, n * rank), ReduceScatter, wide, out);
  EXPECT_OUTPUT(InputOf(root, n), Broadcast, is_root ? out = in : out, root);
  EXPECT_OUTPUT(all, Allgather, in, out);
  EXPECT_OUTPUT(is_root ? all : Ints(), Gather, in, out, root);
  EXPECT_OUTPUT(InputOf(root, n, n * rank), Scatter, is_root ? wide : ConstBuffer(), out, root);
  EXPECT_OUTPUT(Concatenated(size, [&](int from) { return InputOf(from, n, n * rank); }), Alltoall,
                wide, out);
  EXPECT_OUTPUT(Ints(), Barrier);

  // In the uneven operations, rank r has r rows of n elements for every receiver.
  Rows rows(size);
  std::iota(rows.begin(), rows.end(), 0);
  const Ints uneven = InputOf(rank, n * rank * size);
  EXPECT_OUTPUT(Concatenated(size, [&](int from) { return InputOf(from, n * from); }), Allgatherv,
                {uneven.data(), DType::kInt32, {rank, n}}, out, rows);
  EXPECT_OUTPUT(
      Concatenated(size, [&](int from) { return InputOf(from, n * from, n * from * rank); }),
      Alltoallv, {uneven.data(), DType::kInt32, {rank * size, n}}, out, Rows(size, rank), rows);
  EXPECT_OUTPUT(SumOfInputs(size, rank == 0 ? n : 0), ReduceScatter,
                {in.data(), DType::kInt32, {1, n}}, out);

  Ints in_place(all.size());
  std::ranges::copy(in, in_place.begin() + n * rank);
  ExpectOk(group.Allgather(std::span(in_place).subspan(n * rank, n), in_place));
  Expect(in_place == all);

  const int previous = (rank + size - 1) % size;
  Work first = group.SendAsync(in, (rank + 1) % size, /*tag=*/7);
  Work second = group.SendAsync(in, (rank + 1) % size, /*tag=*/7);
  EXPECT_OUTPUT(InputOf(previous, n), Receive, out, previous, 7);
  ExpectOk(first.Wait());
  ExpectOk(second.Wait());
}

void Collectives(const Communicator& world) {
  for (const int elements : {0, 3, 100000}) CollectivesOf(world, elements);
  std::array<double, 1> mean = {2.0 * world.rank()};
  ExpectOk(world.Allreduce(mean, ReduceOp::kAverage));
  Expect(mean[0] == world.size() - 1);
  std::complex<float> number(1, 2);
  ExpectOk(world.AllreduceAsync({&number, 1}).Wait());
  Expect(number == std::complex<float>(1, 2) * static_cast<float>(world.size()));
}

void OwnRank(const Communicator& world) {
  const int self = world.rank();
  for (const int n : {0, 3, 100000}) {
    Ints first(n), second(n), other_tag(n), larger(n + 1);
    Work posted = world.ReceiveAsync(first, self);
    Expect(!posted.IsDone());
    ExpectOk(world.Send(InputOf(3, n), self, /*tag=*/1));  // a blocking call accepts a temporary
    for (const int i : {1, 2, 4}) ExpectOk(world.Send(InputOf(i, n), self));
    ExpectOk(posted.Wait());
    ExpectOk(world.Receive(second, self));
    ExpectError(world.Receive(larger, self), kMismatch, "size mismatch");
    ExpectOk(world.Receive(other_tag, self, 1));
    Expect(first == InputOf(1, n) && second == InputOf(2, n) && other_tag == InputOf(3, n));
  }
}

void Groups(const Communicator& world) {
  const Communicator half = *world.Split(world.rank() % 2 - 1);
  Expect(half.rank() == world.rank() / 2);
  Expect(half.size() == (world.size() + 1 - world.rank() % 2) / 2);
  CollectivesOf(half, 3);
  // A nested group outlives its parent.
  const Communicator nested = *half.Split(0);
  ExpectOk(half.Shutdown());
  ExpectError(half.Barrier(), kShutDown, "has shut down");
  ExpectError(half.Split(0).status(), kShutDown, "has shut down");
  Ints members(nested.size());
  const int rank = world.rank();
  ExpectOk(nested.Allgather({&rank, 1}, members));
  for (int i = 0; i < nested.size(); ++i) Expect(members[i] == 2 * i + rank % 2);
  ExpectOk(world.Barrier());
}

void Asynchronous(const Communicator& world) {
  // More pending operations than generated names, before rank 0 has any. The destructors wait.
  Ints values = InputOf(world.rank(), 2000), sums(3);
  {
    std::vector<Work> works;
    if (world.rank() == 0) ExpectOk(world.Barrier());
    for (int& value : values) works.push_back(world.AllreduceAsync({&value, 1}));
    works.push_back(world.AllreduceAsync(Point{{1, 2, 3}}, sums, ReduceOp::kMax));
    if (world.rank() != 0) ExpectOk(world.Barrier());
  }
  Expect(values == SumOfInputs(world.size(), 2000) && sums == Ints{1, 2, 3});

  // Named operations match in any order, and from any thread.
  values = InputOf(world.rank(), 4);
  {
    std::vector<std::jthread> threads;
    for (int i = 0; i < 4; ++i) {
      threads.emplace_back([&, own = (i + world.rank()) % 4] {
        ExpectOk(world.Allreduce({&values[own], 1}, ReduceOp::kSum, std::to_string(own)));
      });
    }
  }
  Expect(values == SumOfInputs(world.size(), 4));

  // An operation is pending until the last rank starts it, and finishes without a wait.
  Work work;
  Expect(work.IsDone() && work.Wait().ok());
  if (world.rank() == 0 && world.size() > 1) {
    work = world.BarrierAsync("late");
    ExpectError(work.WaitFor(10ms), kTimeout, "'late' timed out");
    ExpectInvalid(world.Barrier("late"), "still running");
    Expect(!work.IsDone());
  }
  ExpectOk(world.Barrier());
  if (world.rank() != 0) work = world.BarrierAsync("late");
  while (!work.IsDone()) std::this_thread::yield();
  ExpectOk(work.WaitFor(std::chrono::milliseconds::max()));
}

void Cancellation(const Communicator& world) {
  const int size = world.size(), next = (world.rank() + 1) % size;
  const int previous = (world.rank() + size - 1) % size;
  Ints first(1), canceled = {-1}, second(1), third(1);
  Work before = world.ReceiveAsync(first, previous), work = world.ReceiveAsync(canceled, previous);
  Work after = world.ReceiveAsync(second, previous);
  Expect(work.Cancel() && work.IsDone() && !work.Cancel());
  ExpectInvalid(work.Wait(), "was canceled");
  Work barrier = world.BarrierAsync();
  Expect(!barrier.Cancel());
  ExpectOk(barrier.Wait());
  for (const int value : {1, 2, 3}) ExpectOk(world.Send({&value, 1}, next));
  ExpectOk(world.Receive(third, previous));
  Expect(!before.Cancel() && before.Wait().ok() && after.Wait().ok());
  Expect(Ints{first[0], second[0], third[0], canceled[0]} == Ints{1, 2, 3, -1});

  // Whether or not a cancellation overtakes the message, exactly one receive gets all of it.
  for (int i = 0; i < 20; ++i) {
    const Ints sent = InputOf(i, i % 2 == 0 ? 1 : 300000);
    Ints got(sent.size());
    Work send = world.SendAsync(sent, next), receive = world.ReceiveAsync(got, previous);
    if (receive.Cancel()) receive = world.ReceiveAsync(got, previous);
    Expect(receive.Wait().ok() && send.Wait().ok() && got == sent);
  }
}

// Relies on the destructor of a Work to wait, although an earlier exception is in flight.
struct ReceiveAtExit {
  ~ReceiveAtExit() {
    const Work receive = world.ReceiveAsync({&value, 1}, 1, /*tag=*/9);
    ExpectOk(world.Send(Ints(1), 1, /*tag=*/9));
  }
  const Communicator& world;
  int& value;
};

// Rank 0 throws with pending operations, whose other sides start only after its handler has run.
void Exceptions(const Communicator& world) {
  const int rank = world.rank(), size = world.size();
  constexpr int kLarge = 1000000;
  Ints large = InputOf(rank, kLarge), small = InputOf(rank, 300), all(2 * size), halo(1);
  const auto start_collectives = [&] {
    std::vector<Work> works;
    for (int& value : small) works.push_back(world.AllreduceAsync({&value, 1}));
    works.push_back(world.AllgatherAsync({large.data(), 2}, all, "retried"));
    return works;
  };
  if (rank == 0) {
    int value = 0;
    try {
      const ReceiveAtExit guard{world, value};
      const Work receive = world.ReceiveAsync(halo, 1), send = world.SendAsync(large, size - 1);
      const std::vector<Work> collectives = start_collectives();
      throw std::runtime_error("negative pressure");
    } catch (const std::runtime_error&) {
      Expect(value == 9);
    }
    for (Ints* memory : {&large, &small, &all}) std::ranges::fill(*memory, -1);
  } else if (rank == 1) {
    ExpectOk(world.Receive(halo, 0, /*tag=*/9));
    ExpectOk(world.Send(Ints{9}, 0, /*tag=*/9));
  }
  Ints ranks(size);
  Work retry = rank == 0 ? world.AllgatherAsync({&rank, 1}, ranks, "retried") : Work();
  ExpectOk(world.Barrier());
  if (rank != 0) {
    for (Work& work : start_collectives()) ExpectOk(work.Wait());
    Expect(small == SumOfInputs(size, 300));
    Expect(all == Concatenated(size, [](int from) { return InputOf(from, 2); }));
    retry = world.AllgatherAsync({&rank, 1}, ranks, "retried");
  }
  Expect(retry.Wait().ok() && ranks == InputOf(0, size));
  if (rank == size - 1) Expect(world.Receive(large, 0).ok() && large == InputOf(0, kLarge));
  if (rank == 1) ExpectOk(world.Send(Ints{7}, 0));
  if (rank == 0) Expect(world.Receive(halo, 1).ok() && halo == Ints{7});
  CollectivesOf(world, 1);
  if (rank == 0) Expect(small == Ints(300, -1) && all == Ints(2 * size, -1));
}

// The program blocks a signal after Init, and accepts it itself.
void Signals(const Communicator& world) {
  CollectivesOf(*world.Split(0), 100000);
  int threads = 0;
  for (const auto& task : std::filesystem::directory_iterator("/proc/self/task")) {
    std::ifstream status(task.path() / "status");
    std::string word;
    while (status >> word && word != "SigBlk:") continue;
    std::uint64_t mask = 0;
    // glibc blocks all signals, even its own signal 32, in a thread that starts or exits.
    if (!(status >> std::hex >> mask) || (mask >> 31 & 1) != 0) continue;
    const bool is_main = task.path().filename() == std::to_string(getpid());
    threads += !is_main;
    const auto blocks = [&](int number) { return (mask >> (number - 1) & 1) != 0; };
    for (const int number : {SIGINT, SIGTERM, SIGUSR1, SIGALRM, SIGCHLD, SIGRTMIN}) {
      Expect(blocks(number) != is_main, "signal " + std::to_string(number));
    }
    for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL}) Expect(!blocks(fault));
  }
  Expect(threads > 0);
  sigset_t wanted, before;
  sigemptyset(&wanted);
  sigaddset(&wanted, SIGUSR1);
  pthread_sigmask(SIG_BLOCK, &wanted, &before);
  kill(getpid(), SIGUSR1);
  ExpectOk(world.Barrier());
  int number = 0;
  Expect(sigwait(&wanted, &number) == 0 && number == SIGUSR1);
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

// Only rank 0 makes the invalid calls, which must not disturb the matching of later calls.
void InvalidArguments(const Communicator& world) {
  const int size = world.size();
  Ints one(1), two(2), each(size);
  std::vector<float> floats(2);
  if (world.rank() == 0) {
    ExpectInvalid(Communicator::Init().status(), "already joined");
    ExpectInvalid(world.SetTimeout(0ms), "must be positive");
    ExpectInvalid(world.Allreduce(two, one, ReduceOp::kSum, "w"),
                  "allreduce 'w': the output has 1 element(s), but needs 2");
    ExpectInvalid(world.AllreduceAsync(two, floats).Wait(), "int32, but the output is float32");
    ExpectInvalid(world.Allreduce({nullptr, DType::kInt32, {2}}), "pointer is null");
    ExpectInvalid(world.Allreduce({two.data(), DType::kInt32, {0, -1}}), "negative");
    ExpectInvalid(world.Allreduce({two.data(), DType::kInt32, {INT64_MAX}}), "too large");
    ExpectInvalid(world.Allreduce({two.data(), static_cast<DType>(256), {2}}), "dtype 256");
    ExpectInvalid(world.Allreduce(two, static_cast<ReduceOp>(9)), "invalid reduce op 9");
    ExpectInvalid(world.Allreduce(two, ReduceOp::kAdasum), "does not support");
    ExpectInvalid(world.Allreduce({&each[0], 2}, {&each[1], 2}), "overlaps");
    ExpectInvalid(world.Alltoall(each, each), "overlaps");
    ExpectInvalid(world.Allgather({&each[1], 1}, each), "overlaps");
    ExpectInvalid(world.Broadcast(one, size), "broadcast: invalid root");
    ExpectInvalid(world.Gather(one, each, -1), "gather: invalid root -1");
    ExpectInvalid(world.Gather(one, one, 0), "the output has 1 element(s)");
    ExpectInvalid(world.Scatter(one, two, 0), "the input has 1 element(s)");
    ExpectInvalid(world.ReduceScatter(each, two), "but needs 1");
    ExpectInvalid(world.Allgatherv(one, each, {}), "got 0 row count(s)");
    ExpectInvalid(world.Allgatherv(two, each, Rows(size, 1)), "rows[0] is 1");
    ExpectInvalid(world.Alltoall(one, two), "use Alltoallv");
    ExpectInvalid(world.Alltoallv(one, each, Rows(size, 1), Rows(size, 1)), "adds up to");
    ExpectInvalid(world.Alltoallv(one, each, Rows(size, 1), Rows(size, -1)), "-1 rows");
    ExpectInvalid(world.Send(one, size), "must be a rank from 0");
    ExpectInvalid(world.Receive(one, -1), "must not be negative");
    ExpectInvalid(world.Send(one, 1, -1), "must not be negative");
  }
  CollectivesOf(world, 1);
}

void Mismatches(const Communicator& world) {
  const int rank = world.rank(), size = world.size();
  Ints uneven(1 + (rank == 0)), one(1), all(uneven.size() * size);
  ExpectError(world.Allreduce(uneven), kMismatch, "[2]");
  ExpectError(world.Allreduce(one, rank == 0 ? ReduceOp::kMin : ReduceOp::kMax), kMismatch, "min");
  ExpectError(world.Broadcast(one, rank), kMismatch, "root");
  ExpectError(world.Reduce(one, one, rank), kMismatch, "reduce(root=1)");
  ExpectError(world.Gather(uneven, all, rank), kMismatch, "gather(root=1)");
  ExpectInvalid(world.Allgather(uneven, all), rank == 0 ? "rank 1 sent 1" : "rank 0 sent 2");
  // These errors name the call, not the allreduce or alltoall that implements it.
  Expect(world.Reduce(uneven, uneven, 0, ReduceOp::kSum, "r").message().starts_with("reduce 'r'"));
  const hora::Status gathered = world.Gather(uneven, all, 0, "g");
  if (rank == 0) ExpectInvalid(gathered, "gather 'g': ");
  const hora::Status scattered = world.Scatter(all, uneven, 0, "s");
  if (rank != 0) ExpectInvalid(scattered, "scatter 's': ");
  CollectivesOf(world, 1);
}

// Rank 1 is absent from the operations of a subgroup.
void Timeouts(const Communicator& world) {
  const Communicator group = *world.Split(0), other = *world.Split(0);
  if (world.rank() == 0) {
    ExpectOk(group.SetTimeout(200ms));
    ExpectOk(other.SetTimeout(200ms));
    Ints one(1), all(world.size());
    ExpectError(other.Scatter(all, one, 0, "s"), kStalled, "Communicator::SetTimeout");
    ExpectError(other.Barrier(), kStalled, "submitted scatter 's'");
    Work polled = group.ReceiveAsync(one, 1);
    while (polled.WaitFor(10ms).code() == kTimeout) continue;
    for (const hora::Status& status : {polled.Wait(), group.Receive(one, 1), group.Barrier()}) {
      ExpectError(status, kStalled, "1");
      Expect(status.ranks().front() == 1);
    }
  }
  ExpectOk(world.Barrier());
}

void Aborts(const Communicator& world) {
  const Communicator group = *world.Split(0);
  if (world.rank() == 1) group.Abort("no data");
  const hora::Status status = group.Barrier();
  ExpectError(status, kPeerFailed, "rank 1 has aborted: no data");
  Expect(status.ranks() == Ints{1});
  ExpectOk(world.Barrier());
}

void Rejoins(const Communicator& world) {
  ExpectOk(world.Barrier());
  ExpectOk(world.Shutdown());
  CollectivesOf(*Communicator::Init(), 1);
}

// Forms a second job with the ranks in reverse order, beside the launcher's job.
void OwnLauncher(const Communicator& world) {
  hora::InitOptions options{.rank = world.size() - 1 - world.rank(),
                            .size = world.size(),
                            .address = std::getenv("ADDRESS"),
                            .key = Communicator::NewKey()};
  ExpectInvalid(Communicator::Init(options).status(), "job key mismatch");
  ExpectOk(world.Broadcast({options.key.data(), DType::kUInt8, {64}}, 0));
  for (int repeat = 0; repeat < 2; ++repeat) {
    const hora::Result<Communicator> own = Communicator::Init(options);
    ExpectOk(own.status());
    Expect(own->rank() == options.rank && own->local_size() == world.size());
    CollectivesOf(*own, 1);
    CollectivesOf(world, 1);
  }
  ExpectInvalid(Communicator::Init({.rank = 2, .size = 2}).status(), "the rank is 2");
  ExpectInvalid(Communicator::Init({.size = 2, .address = "node1"}).status(), "'node1'");
  ExpectInvalid(Communicator::Init({.size = 2, .address = "node1:1", .key = "secret"}).status(),
                "NewKey");
  if (options.rank != 0) return;
  options.timeout = std::chrono::milliseconds(50);
  ExpectError(Communicator::Init(options).status(), hora::StatusCode::kTimeout,
              "missing ranks: [1, 2]");
}

void Forks(const Communicator& world) {
  const pid_t child = fork();
  if (child == 0) {
    ExpectError(world.Barrier(), kNotInitialized, "forked");
    ExpectError(world.Shutdown(), kNotInitialized, "forked");
    ExpectError(Communicator::Init().status(), kNotInitialized, "forked");
    std::_Exit(0);
  }
  int status = -1;
  Expect(waitpid(child, &status, 0) == child && status == 0);
  CollectivesOf(world, 1);
}

// Rank 1 dies, but its child lives until the test closes the standard input.
void RankDies(const Communicator& world) {
  const Communicator others = *world.Split(world.rank() == 1);
  ExpectOk(world.Barrier());
  if (world.rank() == 1) {
    Ints one(1);
    for (int rank = 0; rank < world.size(); ++rank) {
      if (rank != 1) ExpectOk(world.Receive(one, rank));
    }
    if (fork() == 0) std::_Exit(std::getchar());
    std::raise(SIGKILL);
  }
  Work pending = world.BarrierAsync();
  Ints one(1);
  static_cast<void>(world.Send(one, 1));  // rank 1 may die before the send has returned
  const hora::Status status = pending.Wait();
  ExpectError(status, kPeerFailed, "rank 1");
  Expect(status.ranks() == Ints{1});
  CollectivesOf(others, 1);
}

// The counterpart of the Python rank in test_cpp_api.py.
void BesidePython(const Communicator& world) {
  std::array<float, 6> matrix = {1, 2, 3, 4, 5, 6};
  ExpectOk(world.Allreduce({matrix.data(), DType::kFloat32, {2, 3}}, ReduceOp::kSum, "matrix"));
  Expect(matrix == std::array<float, 6>{2, 3, 4, 5, 6, 7});
  Rows numbers = {world.rank()}, all(2);
  ExpectOk(world.Allgather(numbers, all));
  ExpectOk(world.Broadcast(numbers, 1 - world.rank()));
  Expect(all == Rows{0, 1} && numbers == Rows{42});
  ExpectOk(world.Barrier());
}

}  // namespace

// Runs scenarios in a Python process.
extern "C" int RunInPython(int argc, char** argv) {
  return RunScenarios({{"collectives", Collectives}, {"groups", Groups}}, argc, argv);
}

int main(int argc, char** argv) {
  return RunScenarios({{"collectives", Collectives},
                       {"groups", Groups},
                       {"asynchronous", Asynchronous},
                       {"own_rank", OwnRank},
                       {"cancellation", Cancellation},
                       {"exceptions", Exceptions},
                       {"signals", Signals},
                       {"invalid_arguments", InvalidArguments},
                       {"mismatches", Mismatches},
                       {"timeouts", Timeouts},
                       {"aborts", Aborts},
                       {"rejoins", Rejoins},
                       {"own_launcher", OwnLauncher},
                       {"forks", Forks},
                       {"rank_dies", RankDies},
                       {"beside_python", BesidePython}},
                      argc, argv);
}
