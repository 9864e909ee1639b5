// Bindings for the store server, network interfaces, plugins and reports of init failures.
#include <pybind11/stl.h>

#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/job_key.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/net/socket/address.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/offer.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

SocketAddress AddressFrom(const std::string& text) {
  return ValueOrRaise(SocketAddress::Parse(text));
}

// Owns the job's store server. Python may close it before it is garbage collected.
class Server {
 public:
  Server(const std::string& address, std::string job_id, const py::bytes& key,
         const std::vector<std::string>& interfaces) {
    server_ = ValueOrRaise(bootstrap::HostedStore::Start(
        AddressFrom(address), {.job_id = std::move(job_id), .key = KeyFrom(key)}, interfaces));
    address_ = server_->address();
  }

  const std::string& address() const { return address_; }

  void Close() {
    std::unique_ptr<bootstrap::HostedStore> server = std::move(server_);
    const GilRelease release;
    server.reset();
  }

 private:
  std::unique_ptr<bootstrap::HostedStore> server_;
  std::string address_;
};

std::string ChooseAddress(const std::vector<std::string>& wanted, const std::string& towards) {
  return ValueOrRaise(ChooseAddress(wanted, AddressFrom(towards))).ToString();
}

std::vector<std::string> AddressTexts(const std::vector<SocketAddress>& addresses) {
  std::vector<std::string> texts;
  for (const SocketAddress& address : addresses) texts.push_back(address.ToString());
  return texts;
}

void BindOffers(py::module_& module) {
  using Names = std::vector<std::string>;
  module.def(
      "choose_server_address",
      [](const Names& wanted, const std::string& peer) {
        return CallWithoutGil([&] { return ChooseServerAddress(wanted, peer); }).ToString();
      },
      py::arg("wanted"), py::arg("peer"));
  module.def(
      "other_addresses",
      [](const Names& wanted, const std::string& chosen) {
        return AddressTexts(OtherAddresses(wanted, {AddressFrom(chosen)}));
      },
      py::arg("wanted"), py::arg("chosen"));
  module.def(
      "make_offer",
      [](const Names& listening) {
        if (listening.empty()) throw py::value_error("an offer needs at least one address");
        std::vector<SocketAddress> addresses;
        for (const std::string& text : listening) addresses.push_back(AddressFrom(text));
        return CallWithoutGil([&] { return MakeOffer(addresses); });
      },
      py::arg("listening"));
  module.def(
      "read_offer",
      [](const std::string& offer) {
        return AddressTexts(CallWithoutGil([&] { return ReadOffer(offer); }));
      },
      py::arg("offer"));
  module.def(
      "reach",
      [](const std::string& offer, double timeout_s) {
        const TimePoint deadline = Now() + FromSeconds(timeout_s);
        auto addresses = CallWithoutGil([&] { return ReadOffer(offer); });
        CallWithoutGil([&] { return DialAny(addresses, deadline, /*retry_refused=*/false); });
        return addresses.front().ToString();
      },
      py::arg("offer"), py::arg("timeout_s"));
}

py::list Interfaces() {
  py::list list;
  for (const NetworkInterface& each : ValueOrRaise(NetworkInterfaces())) {
    list.append(
        py::make_tuple(each.name, each.address.HostToString(), each.prefix_length, each.is_up));
  }
  return list;
}

std::string DescribePlugin(const std::string& name, const std::string& directory) {
  return CallWithoutGil([&] { return OpenPlugin(name, directory); }).description;
}

}  // namespace

JobKey KeyFrom(const py::bytes& bytes) {
  const auto text = static_cast<std::string_view>(bytes);
  if (text.size() != sizeof(KeyBytes)) {
    Raise(Error(StatusCode::kInvalidArgument, "invalid job key: got {} bytes, expected {}",
                text.size(), sizeof(KeyBytes)));
  }
  return JobKey(std::as_bytes(std::span(text)).first<sizeof(KeyBytes)>());
}

void BindNetwork(py::module_& module) {
  py::class_<Server>(module, "StoreServer")
      .def(py::init<const std::string&, std::string, const py::bytes&,
                    const std::vector<std::string>&>(),
           py::arg("address"), py::arg("job_id"), py::arg("key"),
           py::arg("interfaces") = std::vector<std::string>())
      .def_property_readonly("address", &Server::address)
      .def("close", &Server::Close);
  module.def("config_error", [] {
    const Result<Config> config = Config::FromEnvironment();
    return config ? std::string() : config.error().message();
  });
  module.def(
      "report_init_failure",
      [](const std::string& store, const std::string& rendezvous, const std::string& job_id,
         const py::bytes& key, int rank, const std::string& message, bool exited) {
        const bootstrap::Endpoint endpoint{
            rendezvous, store, {.job_id = job_id, .key = KeyFrom(key)}};
        const GilRelease release;
        bootstrap::BroadcastInitError(
            endpoint, rank,
            Status(StatusCode::kInvalidArgument, message,
                   exited ? ErrorReason::kPeerExited : ErrorReason::kPeerInitFailed));
      },
      py::arg("store"), py::arg("rendezvous"), py::arg("job_id"), py::arg("key"), py::arg("rank"),
      py::arg("message"), py::arg("exited") = false);
  module.def("choose_address", &ChooseAddress, py::arg("wanted"), py::arg("towards"));
  BindOffers(module);
  module.def("network_interfaces", &Interfaces);
  module.def("describe_plugin", &DescribePlugin, py::arg("name"), py::arg("directory"));
}

}  // namespace hora::bindings
