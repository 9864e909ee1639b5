// Bindings for launcher detection and the rendezvous. See hora/membership in Python for their use.
#include <pybind11/stl.h>

#include <chrono>
#include <condition_variable>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/base/config.h"
#include "hora/base/mutex.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/job_key.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/engine/rack_probe.h"
#include "hora/membership/bootstrap/launchers/detect.h"
#include "hora/membership/bootstrap/launchers/horarun_launcher.h"
#include "hora/membership/bootstrap/launchers/job_variables.h"
#include "hora/membership/bootstrap/rendezvous/monitor.h"
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"
#include "hora/membership/bootstrap/rendezvous/tcp_store.h"
#include "hora/membership/bootstrap/secrets.h"
#include "hora/membership/racks.h"

namespace hora::bindings {
namespace bootstrap_bindings {
namespace {

namespace py = pybind11;
using namespace hora::bootstrap;  // NOLINT(google-build-using-namespace)

// Variables, paths and the messages that quote them need not be valid UTF-8.
std::string BytesOf(py::handle text) {
  return py::bytes(StealOrRaise(PyUnicode_EncodeFSDefault(text.ptr())));
}

std::string MessageOf(const py::str& text) {
  return py::bytes(text.attr("encode")("utf-8", "backslashreplace"));
}

py::str TextOf(const std::string& bytes) {
  return py::bytes(bytes).attr("decode")("utf-8", "replace");
}

Environment EnvironmentOf(py::handle mapping) {
  Environment environment;
  for (const py::handle name : mapping) environment[BytesOf(name)] = BytesOf(mapping[name]);
  return environment;
}

Duration DurationOf(double seconds) {
  const std::chrono::duration<double> duration(seconds);
  return duration < kNever ? std::chrono::duration_cast<Duration>(duration) : kNever;
}

py::bytes KeyToBytes(const JobKey& key) {
  return {reinterpret_cast<const char*>(key.bytes().data()), key.bytes().size()};
}

py::tuple TupleOf(const RankTopology& topology) {
  return py::make_tuple(topology.rank, topology.size, topology.local_rank, topology.local_size,
                        topology.cross_rank, topology.cross_size);
}

// Returns the arguments of Bootstrap.from_native.
py::tuple TupleOf(const Bootstrap& from) {
  const bootstrap::Endpoint& endpoint = from.endpoint;
  return py::make_tuple(TupleOf(from.topology), endpoint.rendezvous,
                        KeyToBytes(endpoint.credentials.key), from.listen_fd, from.launcher,
                        endpoint.credentials.job_id, endpoint.store, from.interfaces,
                        from.generation, from.hosts);
}

// Elastic jobs distinguish the ways in which a launcher's methods fail.
void RaiseIfLauncherError(const Status& status) {
  const bool is_released = status.code() == StatusCode::kShutDown;
  if (PyErr_Occurred() != nullptr || !(is_released || status.code() == StatusCode::kPeerFailed)) {
    return RaiseIfError(status);
  }
  const char* const name = is_released                                    ? "ReleasedError"
                           : status.reason() == ErrorReason::kUnreachable ? "HoraError"
                                                                          : "NoNextGroupError";
  const py::object type = py::module_::import("hora.membership.launchers.horarun").attr(name);
  PyErr_SetObject(type.ptr(), TextOf(status.message()).ptr());
  throw py::error_already_set();
}

// A BootstrapStore that calls the methods of a Python object.
//
// The reference is weak, because Python could not collect a cycle that passes through this object.
class PythonStore final : public BootstrapStore {
 public:
  explicit PythonStore(py::handle store) : store_(py::weakref(store).release()) {}
  ~PythonStore() override {
    if (const GilAcquire gil; gil.ok()) store_.dec_ref();
  }

  // Runs `function` without the GIL. Throws the first exception of the store's methods.
  template <class Function>
  void Run(const Function& function) {
    WithoutGil(function);
    if (exception_) std::rethrow_exception(std::exchange(exception_, nullptr));
  }

  Result<std::vector<RankRecord>> Gather(const RankRecord& own) override {
    std::vector<RankRecord> records;
    const Status status = Call(Failure::kRaise, [&](py::handle store) {
      records = store.attr("gather")(RankRecord(own), own.size).cast<std::vector<RankRecord>>();
    });
    if (!status.ok()) return Fail(status);
    return records;
  }

  Status Reply(const std::string& text) override {
    return Call(Failure::kRaise, [&](py::handle store) { store.attr("reply")(text); });
  }

  Result<std::string> Request(const RankRecord& own) override {
    std::string text;
    const Status status = Call(Failure::kRaise, [&](py::handle store) {
      text = MessageOf(store.attr("request")(RankRecord(own), own.size));
    });
    if (!status.ok()) return Fail(status);
    return text;
  }

  void PublishError(const std::string& message) override {
    (void)Call(Failure::kIgnore,
               [&](py::handle store) { store.attr("publish_error")(TextOf(message)); });
  }

  void Clear() override {
    (void)Call(Failure::kIgnore, [](py::handle store) { store.attr("clear")(); });
  }

 private:
  // What happens to an OSError or RuntimeError, by which a store reports that it is unusable.
  enum class Failure : bool { kRaise, kIgnore };

  Status Call(Failure failure, const std::function<void(py::handle)>& function) {
    Status failed(StatusCode::kPeerFailed, "the bootstrap store has failed");
    const GilAcquire gil;
    if (!gil.ok()) return failed;
    try {
      const py::object store = store_();
      if (store.is_none()) return failed;
      function(store);
      return Status::Ok();
    } catch (py::error_already_set& error) {
      const bool is_unusable = error.matches(PyExc_OSError) || error.matches(PyExc_RuntimeError);
      if (is_unusable && failure == Failure::kIgnore) return failed;
      if (!exception_) exception_ = std::current_exception();
      return failed;
    }
  }

  const py::handle store_;
  std::exception_ptr exception_;
};

PythonStore& StoreOf(Rendezvous& rendezvous) {
  return static_cast<PythonStore&>(rendezvous.store());
}

// A monitor for a wait in PyTorch's store. Its thread never takes the GIL: unless it can ask a
// TCPStore itself, it leaves a question that the waiting thread polls for and answers.
class PythonMonitor {
 public:
  PythonMonitor(RendezvousMonitorOptions options, std::function<MissingRanks()> find) {
    options.find_missing = std::move(find);
    if (!options.find_missing) options.find_missing = [this] { return Ask(); };
    monitor_.emplace(std::move(options));
  }
  ~PythonMonitor() { Close(); }

  bool HasQuestion() {
    const MutexLock lock(mutex_);
    return has_question_;
  }

  void Answer(const std::vector<int>& missing) {
    const MutexLock lock(mutex_);
    missing_ = RankSet();
    for (const int rank : missing) missing_.Add(rank);
    has_question_ = false;
    changed_.notify_all();
  }

  void Close() {
    {
      const MutexLock lock(mutex_);
      is_closed_ = true;
    }
    Answer({});
    monitor_.reset();
  }

 private:
  MissingRanks Ask() {
    MutexLock lock(mutex_);
    has_question_ = !is_closed_;
    if (changed_.wait_for(lock, kMissingRanksTimeout,
                          [&]() HORA_REQUIRES(mutex_) { return !has_question_; }))
      return missing_;
    return Fail(Status(StatusCode::kTimeout, "the store does not answer"));
  }

  Mutex mutex_;
  std::condition_variable changed_;
  bool has_question_ HORA_GUARDED_BY(mutex_) = false;
  bool is_closed_ HORA_GUARDED_BY(mutex_) = false;
  RankSet missing_ HORA_GUARDED_BY(mutex_);
  std::optional<RendezvousMonitor> monitor_;
};

void BindMonitor(py::module_& module) {
  using TcpStoreKey = std::tuple<std::string, int, std::string>;  // the host, the port and the key
  py::class_<PythonMonitor>(module, "RendezvousMonitor")
      .def(py::init([](int rank, std::vector<int> global_ranks, const py::str& address,
                       std::string identity, const std::optional<TcpStoreKey>& arrivals) {
             const auto size = static_cast<int>(global_ranks.size());
             if (rank < 0 || rank >= size) throw py::value_error("the rank is not in the group");
             std::function<MissingRanks()> find;
             if (arrivals) {
               find = [size, at = *arrivals] {
                 return FindMissingAtTcpStore(std::get<0>(at), std::get<1>(at), std::get<2>(at),
                                              size);
               };
             }
             return std::make_unique<PythonMonitor>(
                 RendezvousMonitorOptions{.rank = rank,
                                          .size = size,
                                          .address = MessageOf(address),
                                          .identity = std::move(identity),
                                          .global_ranks = RankMap(std::move(global_ranks))},
                 std::move(find));
           }),
           py::arg("rank"), py::arg("global_ranks"), py::arg("address"), py::arg("identity") = "",
           py::arg("arrivals") = py::none())
      .def("has_question", &PythonMonitor::HasQuestion)
      .def("answer", &PythonMonitor::Answer)
      .def("close", &PythonMonitor::Close, py::call_guard<GilRelease>());
}

void BindEnvironment(py::module_& module) {
  module.def("launcher_variables", &LauncherVariables);
  module.def("place_rank", [](int rank, const std::vector<int>& hosts) {
    if (rank < 0 || rank >= std::ssize(hosts)) throw py::value_error("the rank has no host");
    return TupleOf(PlaceRank(rank, hosts));
  });
  module.def("parse_slurm_counts",
             [](const py::str& text, int limit) { return ParseSlurmCounts(BytesOf(text), limit); });
  module.def("rack_in_list", [](const py::str& host, const py::str& racks) {
    return ValueOrRaise(RackLabelOf(BytesOf(host), [&](std::string_view name) {
      return name == "HORA_RACKS" ? BytesOf(racks) : "";
    }));
  });
  module.def("is_in_rack_list", [](const py::str& host, const py::str& racks) {
    return IsInRackList(BytesOf(host), BytesOf(racks));
  });
  module.def("measurable_host_counts", [] {
    std::vector<int> counts;
    for (int hosts = 1; hosts <= kMaxMeasuredHosts; ++hosts) {
      if (RackProbe::IsUseful(hosts)) counts.push_back(hosts);
    }
    return counts;
  });
  module.def("read_secret_file", [](const py::str& path) {
    return KeyToBytes(ValueOrRaise(ReadSecretFile(BytesOf(path))));
  });
  module.def("job_id_of_key",
             [](const py::bytes& key) { return ValueOrRaise(CredentialsOf(KeyFrom(key))).job_id; });
  module.def("ancestors", [](int start) {
    py::list processes;
    for (const Ancestor& process : Ancestors(start)) {
      py::list argv;
      for (const std::string& argument : process.argv) argv.append(TextOf(argument));
      processes.append(py::make_tuple(process.pid, TextOf(process.name), py::tuple(argv)));
    }
    return processes;
  });
  module.def("start_ticks", &StartTicks);
  module.def("host_identity", &HostIdentity);
  module.def(
      "init_failure_message",
      [](const py::str& cause, std::optional<int> rank) {
        return TextOf(InitFailureMessage(MessageOf(cause), rank));
      },
      py::arg("cause"), py::arg("rank") = py::none());
}

void BindLaunchers(py::module_& module) {
  py::class_<Launcher>(module, "Launcher")
      .def_static("create",
                  [](py::handle variables) { return CreateLauncher(EnvironmentOf(variables)); })
      .def("connect",
           [](Launcher& self, double timeout_s) {
             const CancellationScope cancellation([] { return CheckPythonSignals({}); });
             const auto result = WithoutGil([&] { return self.Connect(DurationOf(timeout_s)); });
             if (result) return;
             const bool is_horarun = dynamic_cast<HorarunLauncher*>(&self) != nullptr;
             is_horarun ? RaiseIfLauncherError(result.error()) : RaiseIfError(result.error());
           })
      .def("report_init_failure",
           [](Launcher& self, const py::str& cause) {
             const std::string message = MessageOf(cause);
             const CancellationScope cancellation([] { return CheckPythonSignals({}); });
             WithoutGil([&] { self.ReportInitFailure(message); });
             if (PyErr_Occurred() != nullptr) throw py::error_already_set();
           })
      .def("on_rendezvous_complete", &Launcher::OnRendezvousComplete, py::call_guard<GilRelease>())
      .def("finish_rendezvous", &Launcher::FinishRendezvous, py::call_guard<GilRelease>())
      .def("on_group_left", &Launcher::OnGroupLeft)
      .def("bootstrap",
           [](const Launcher& self) -> py::object {
             if (!self.bootstrap()) return py::none();
             return TupleOf(*self.bootstrap());
           })
      .def("has_joined", &Launcher::has_joined)
      .def("has_left", &Launcher::has_left);

  using Horarun = HorarunLauncher;
  py::class_<Horarun, Launcher>(module, "HorarunLauncher")
      .def(py::init([](py::handle variables, std::optional<double> timeout_s) {
             return std::make_unique<Horarun>(
                 EnvironmentOf(variables),
                 timeout_s ? DurationOf(*timeout_s) : Horarun::kReplyTimeout);
           }),
           py::arg("environ"), py::arg("reply_timeout_s") = py::none())
      .def("read_first_assignment",
           [](Horarun& self) { RaiseIfLauncherError(self.ReadFirstAssignment()); })
      .def("has_membership_changed",
           [](Horarun& self) {
             RaiseIfLauncherError(self.PollNotifications());
             return self.notifications().has_membership_changed;
           })
      .def("exited_peer",
           [](Horarun& self) -> py::object {
             RaiseIfLauncherError(self.PollNotifications());
             const std::optional<HorarunMessage>& peer = self.notifications().exited_peer;
             if (!peer) return py::none();
             return py::make_tuple(peer->rank, TextOf(peer->description));
           })
      .def_property(
          "follows_commits", [](Horarun& self) { return self.notifications().follows_commits; },
          [](Horarun& self, bool value) { self.notifications().follows_commits = value; })
      .def("count_commit", [](Horarun& self) { RaiseIfLauncherError(self.CountCommit()); })
      .def("send", [](const Horarun& self, const std::string& packet) {
        RaiseIfLauncherError(self.Send(packet));
      });
}

void BindStores(py::module_& module) {
  py::class_<RankRecord>(module, "RankRecord")
      .def(py::init([](int rank, const std::string& host_name) {
             return RankRecord{.rank = rank, .host_name = host_name};
           }),
           py::arg("rank"), py::arg("host_name"))
      .def_readonly("rank", &RankRecord::rank)
      .def_readonly("host", &RankRecord::host)
      .def_readonly("host_name", &RankRecord::host_name)
      .def_readonly("user", &RankRecord::user)
      .def_readonly("version", &RankRecord::version)
      .def("to_json", [](const RankRecord& self) { return TextOf(self.ToJson()); })
      .def_static("from_json",
                  [](const std::string& text) { return ValueOrRaise(RankRecord::FromJson(text)); });
}

std::unique_ptr<Rendezvous> NewRendezvous(py::handle store, py::handle variables,
                                          std::string launcher, std::string host,
                                          std::string version, std::string address) {
  return std::make_unique<Rendezvous>(
      RendezvousOptions{.store = std::make_shared<PythonStore>(store),
                        .environment = EnvironmentOf(variables),
                        .launcher = std::move(launcher),
                        .host = std::move(host),
                        .version = std::move(version),
                        .address = std::move(address)});
}

py::tuple RunRendezvous(Rendezvous& self, int rank, int size, const std::optional<py::bytes>& key) {
  const std::optional<JobKey> job_key = key ? std::optional(KeyFrom(*key)) : std::nullopt;
  Result<Bootstrap> result;
  StoreOf(self).Run([&] { result = self.Run({.rank = rank, .size = size}, job_key); });
  return TupleOf(ValueOrRaise(std::move(result)));
}

void BindRendezvous(py::module_& module) {
  py::class_<Rendezvous>(module, "Rendezvous")
      .def(py::init(&NewRendezvous))
      .def("run", &RunRendezvous)
      .def("finish", [](Rendezvous& self) { StoreOf(self).Run([&] { self.Finish(); }); })
      .def("close_listener", &Rendezvous::CloseListener)
      .def("close_store_server", &Rendezvous::CloseStoreServer, py::call_guard<GilRelease>());
}

}  // namespace
}  // namespace bootstrap_bindings

void BindBootstrap(pybind11::module_& module) {
  bootstrap_bindings::BindEnvironment(module);
  bootstrap_bindings::BindLaunchers(module);
  bootstrap_bindings::BindStores(module);
  bootstrap_bindings::BindRendezvous(module);
  bootstrap_bindings::BindMonitor(module);
}

}  // namespace hora::bindings
