// Bindings for the parameter server and its client.
#include <pybind11/stl.h>

#include <algorithm>
#include <limits>
#include <memory>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/job_key.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/signals.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/engine/job_config.h"
#include "hora/observe/time_account.h"
#include "hora/parameter_server/client.h"
#include "hora/parameter_server/key_sharding.h"
#include "hora/parameter_server/server.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// The tuples that hora.torch passes. A tensor is (name, values, push or None, rule, moments,
// updates).
using RuleTuple = std::tuple<std::uint32_t, double, double, double, double, double>;
using TensorTuple =
    std::tuple<std::string, py::object, py::object, RuleTuple, std::vector<py::object>, int>;

std::optional<SecurityMode> ConfiguredSecurityMode() {
  return DataSecurityMode(ValueOrRaise(Config::FromEnvironment()));
}

// The time that servers and workers wait for each other's first connection.
Duration ConfiguredConnectTimeout() {
  const Config config = ValueOrRaise(Config::FromEnvironment());
  return std::max<Duration>(config.start_timeout, env::kStartTimeoutSeconds.default_value());
}

SocketAddress ServerAddress(const std::string& text) {
  return ValueOrRaise(SocketAddress::Parse(text));
}

UpdateRule RuleOf(const RuleTuple& rule_tuple) {
  const auto& [kind, rate, decay, first, second, epsilon] = rule_tuple;
  return {static_cast<UpdateRule::Kind>(kind), rate, decay, first, second, epsilon};
}

SharedTensor ToSharedTensor(const TensorTuple& given) {
  const auto& [name, values, push, rule_tuple, moments, updates] = given;
  SharedTensor tensor{.name = HashOf(name),
                      .values = FloatsOf(values),
                      .rule = RuleOf(rule_tuple),
                      .updates = static_cast<std::uint64_t>(updates)};
  if (!push.is_none()) tensor.push = FloatsOf(push);
  for (const py::object& moment : moments) tensor.moments.push_back(FloatsOf(moment));
  const auto fits = [&](auto buffer) { return buffer.size() == tensor.values.size(); };
  if (!(push.is_none() || fits(tensor.push)) || !std::ranges::all_of(tensor.moments, fits)) {
    throw py::value_error("size mismatch: the push and the moments must be as long as the values");
  }
  return tensor;
}

std::vector<SharedTensor> ToSharedTensor(const std::vector<TensorTuple>& given) {
  std::vector<SharedTensor> tensors;
  for (const TensorTuple& one : given) tensors.push_back(ToSharedTensor(one));
  return tensors;
}

class PyParameterClient {
 public:
  PyParameterClient(const std::vector<std::string>& servers, std::string job_id,
                    const py::bytes& key, int rank,
                    const std::tuple<std::uint64_t, std::uint32_t, std::uint32_t>& membership,
                    double staleness, bool damps, double timeout_s)
      : client_({.servers = AddressesOf(servers),
                 .credentials = {.job_id = std::move(job_id), .key = KeyFrom(key)},
                 .security_mode = ConfiguredSecurityMode(),
                 .rank = rank,
                 .group = {.group = std::get<0>(membership),
                           .worker = std::get<1>(membership),
                           .workers = std::get<2>(membership),
                           .staleness = SaturateToUint32(staleness),
                           .damps = damps ? 1u : 0u,
                           .timeout_ms = SaturateToUint32(timeout_s * 1000)},
                 .reconnect_timeout = ConfiguredConnectTimeout()}) {}

  void Exchange(std::uint64_t step, double weight, const std::vector<TensorTuple>& given,
                const std::vector<py::object>& codecs, const std::vector<py::object>& residuals) {
    std::vector<SharedTensor> tensors = ToSharedTensor(given);
    if (std::max(codecs.size(), residuals.size()) > tensors.size()) {
      throw py::value_error("exchange: more codecs or residuals than tensors");
    }
    for (std::size_t i = 0; i < residuals.size(); ++i) {
      if (residuals[i].is_none()) continue;
      tensors[i].residual = FloatsOf(residuals[i]);
      if (tensors[i].residual.size() != tensors[i].values.size()) {
        throw py::value_error("size mismatch: a residual must be as long as the values");
      }
    }
    for (std::size_t i = 0; i < codecs.size(); ++i) {
      tensors[i].compression = CompressionOf(codecs[i]);
    }
    Call([&] { return client_.Exchange(step, weight, tensors); });
  }
  std::vector<std::uint64_t> Read(const std::vector<TensorTuple>& given) {
    std::vector<SharedTensor> tensors = ToSharedTensor(given);
    Call([&] { return client_.Read(tensors); });
    std::vector<std::uint64_t> updates;
    for (const SharedTensor& tensor : tensors) updates.push_back(tensor.updates);
    return updates;
  }
  void Edit(std::uint64_t revision, const std::vector<TensorTuple>& given) {
    std::vector<SharedTensor> tensors = ToSharedTensor(given);
    for (const SharedTensor& tensor : tensors) {
      if (tensor.push.size() != tensor.values.size()) throw py::value_error("edit: no new values");
    }
    Call([&] { return client_.Edit(revision, tensors); });
  }
  void Resume() { client_.Resume(); }
  void Pause() { client_.Pause(); }
  std::uint64_t staleness() const { return client_.staleness(); }

 private:
  static std::vector<SocketAddress> AddressesOf(const std::vector<std::string>& texts) {
    std::vector<SocketAddress> addresses;
    for (const std::string& text : texts) addresses.push_back(ServerAddress(text));
    if (addresses.empty()) throw py::value_error("ParameterClient needs at least one server");
    return addresses;
  }
  // Converts to uint32, saturating large values and infinity.
  static std::uint32_t SaturateToUint32(double number) {
    constexpr std::uint32_t kMax = std::numeric_limits<std::uint32_t>::max();
    return number < kMax ? static_cast<std::uint32_t>(number) : kMax;
  }
  void Call(auto&& call) {
    if (std::exchange(is_in_call_, true)) {
      Raise(
          Status(StatusCode::kInvalidArgument,
                 "parameter server: this worker is already waiting for the servers. Let a signal "
                 "handler or another thread set a flag, and act on it after step() has returned"));
    }
    Status status;
    try {
      CallInterruptibly([&] { status = call(); });
    } catch (...) {
      is_in_call_ = false;
      throw;
    }
    is_in_call_ = false;
    RaiseIfError(status);
    ProcessAccount::Instance().AddCalls(1, Now());  // `hora status` counts it as progress
  }

  ParameterClient client_;
  bool is_in_call_ = false;  // guarded by the GIL
};

class PyParameterServer {
 public:
  PyParameterServer(const std::string& address, std::string job_id, const py::bytes& key,
                    std::string snapshot, double save_every_s,
                    const std::vector<std::string>& also_bind) {
    ParameterServer::Options options{
        .address = ServerAddress(address),
        .credentials = {.job_id = std::move(job_id), .key = KeyFrom(key)},
        .snapshot = std::move(snapshot),
        .save_every = FromSeconds(save_every_s),
        .join_timeout = ConfiguredConnectTimeout()};
    for (const std::string& other : also_bind) options.also_bind.push_back(ServerAddress(other));
    options.security_mode = ConfiguredSecurityMode().value_or(DefaultSecurityMode(options.address));
    server_ = ValueOrRaise(ParameterServer::Start(options));
    address_ = server_->address().ToString();
  }
  ~PyParameterServer() { Close(); }
  PyParameterServer(const PyParameterServer&) = delete;
  PyParameterServer& operator=(const PyParameterServer&) = delete;

  const std::string& address() const { return address_; }
  void Close() {
    const GilRelease release;
    server_.reset();
  }

 private:
  std::unique_ptr<ParameterServer> server_;
  std::string address_;
};

}  // namespace

void BindParameterServer(py::module_& module) {
  module.def("num_moments", [](const RuleTuple& rule) { return RuleOf(rule).moments(); });
  py::class_<PyParameterServer>(module, "ParameterServer")
      .def(py::init<const std::string&, std::string, const py::bytes&, std::string, double,
                    const std::vector<std::string>&>(),
           py::arg("address"), py::arg("job_id"), py::arg("key"), py::arg("snapshot") = "",
           py::arg("save_every") = 10.0, py::arg("also_bind") = std::vector<std::string>())
      .def_property_readonly("address", &PyParameterServer::address)
      .def("close", &PyParameterServer::Close);
  py::class_<PyParameterClient>(module, "ParameterClient")
      .def(py::init<const std::vector<std::string>&, std::string, const py::bytes&, int,
                    const std::tuple<std::uint64_t, std::uint32_t, std::uint32_t>&, double, bool,
                    double>(),
           py::arg("servers"), py::arg("job_id"), py::arg("key"), py::arg("rank"),
           py::arg("membership"), py::arg("staleness"), py::arg("damps"), py::arg("timeout"))
      .def("exchange", &PyParameterClient::Exchange, py::arg("step"), py::arg("weight"),
           py::arg("tensors"), py::arg("codecs") = std::vector<py::object>(),
           py::arg("residuals") = std::vector<py::object>())
      .def("edit", &PyParameterClient::Edit, py::arg("revision"), py::arg("tensors"))
      .def("read", &PyParameterClient::Read, py::arg("tensors"))
      .def("pause", &PyParameterClient::Pause, py::call_guard<GilRelease>())
      .def("resume", &PyParameterClient::Resume, py::call_guard<GilRelease>())
      .def_property_readonly("staleness", &PyParameterClient::staleness);
}

}  // namespace hora::bindings
