#include "hora/membership/bootstrap/rendezvous/key_value.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <span>
#include <system_error>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/parse_number.h"
#include "hora/base/service_thread.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/net/socket/address.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora::bootstrap {
namespace {

enum Query : char { kValidate = 0, kSet = 1, kGet = 3, kAdd = 4, kWait = 6, kAppend = 9 };
constexpr std::uint32_t kValidationNumber = 0x3C85F7CE;
constexpr std::size_t kMaxValueBytes = 8 << 20;  // the limit of TCPStore
constexpr std::size_t kMaxTableBytes = 256 << 20;
constexpr std::size_t kBytesPerEntry = 128;
constexpr Duration kDrainTimeout = std::chrono::seconds(1);
constexpr int kStopCheckMs = 100;

template <class T>
std::string Raw(T number) {
  return {reinterpret_cast<const char*>(&number), sizeof number};
}

std::string Sized(std::string_view text) { return Raw<std::uint64_t>(text.size()).append(text); }

// Returns 0 unless `bytes` has the size of the number.
std::uint64_t NumberOf(std::string_view bytes) {
  std::uint64_t number = 0;
  if (bytes.size() == sizeof number) std::memcpy(&number, bytes.data(), sizeof number);
  return number;
}

}  // namespace

KeyValueClient::KeyValueClient(UniqueFd socket, TimePoint deadline)
    : socket_(std::move(socket)), deadline_(deadline) {
  Send(char{kValidate} + Raw(kValidationNumber));
}

void KeyValueClient::Set(const std::string& key, const std::string& value) {
  Send(char{kSet} + Sized(key) + Sized(value));
}

void KeyValueClient::Append(const std::string& key, const std::string& value) {
  Send(char{kAppend} + Sized(key) + Sized(value));
}

std::int64_t KeyValueClient::Add(const std::string& key, std::int64_t amount) {
  Send(char{kAdd} + Sized(key) + Raw(amount));
  return static_cast<std::int64_t>(NumberOf(Receive(8)));
}

std::string KeyValueClient::Get(const std::string& key) {
  Send(char{kWait} + Raw<std::uint64_t>(1) + Sized(key));
  Receive(1);
  Send(char{kGet} + Sized(key));
  return Receive(NumberOf(Receive(8)));
}

void KeyValueClient::Send(std::string bytes) { Transfer(bytes, /*is_send=*/true); }

std::string KeyValueClient::Receive(std::size_t size) {
  if (size > kMaxValueBytes)
    status_ = Status(StatusCode::kPeerFailed, "the server is not a TCPStore");
  std::string bytes(status_.ok() ? size : 0, '\0');
  Transfer(bytes, /*is_send=*/false);
  return status_.ok() ? bytes : "";
}

void KeyValueClient::Transfer(std::string& bytes, bool is_send) {
  for (std::span rest = std::as_writable_bytes(std::span(bytes)); status_.ok() && !rest.empty();) {
    const Result<std::size_t> count = is_send ? SendSome(fd(), rest) : ReceiveSome(fd(), rest);
    if (!count) {
      status_ = count.error();
    } else if (*count == 0 && !AwaitSocket(fd(), is_send ? POLLOUT : POLLIN, deadline_)) {
      status_ = CheckCancelled();
      if (status_.ok()) status_ = Status(StatusCode::kTimeout, "the store does not answer");
    }
    rest = rest.subspan(count.value_or(0));
  }
}

bool KeyValueTable::Serve(std::string& input, std::string& output) {
  while (!input.empty() && output.empty()) {
    std::string_view rest = std::string_view(input).substr(1);
    bool is_complete = true;
    const auto take = [&](std::size_t size) {
      is_complete = is_complete && size <= rest.size();
      return std::exchange(rest, rest.substr(std::min(size, rest.size()))).substr(0, size);
    };
    const char query = input[0];
    const bool has_value = query == kSet || query == kAppend;
    if (!has_value && query != kValidate && query != kGet && query != kAdd && query != kWait)
      return false;
    if (query == kWait) take(8);  // the number of keys, which is 1
    const std::string key(take(query == kValidate ? 4 : NumberOf(take(8))));
    const std::string_view value = take(has_value ? NumberOf(take(8)) : query == kAdd ? 8 : 0);
    const bool is_blocked = (query == kWait || query == kGet) && !values_.contains(key);
    if (!is_complete || is_blocked) break;
    if (query == kWait) output += '\0';
    if (query == kGet) output += Sized(values_[key]);
    if (query == kSet) values_[key] = value;
    if (query == kAppend) values_[key] += value;
    if (query == kAdd) {
      const std::uint64_t sum =
          ParseNumber<std::uint64_t>(values_[key]).value_or(0) + NumberOf(value);
      values_[key] = std::to_string(sum);
      output += Raw(sum);
    }
    if (has_value || query == kAdd) bytes_ += key.size() + value.size() + kBytesPerEntry;
    input.erase(0, input.size() - rest.size());
    if (bytes_ > kMaxTableBytes) return false;
  }
  return input.size() <= kMaxValueBytes;
}

Result<std::unique_ptr<KeyValueServer>> KeyValueServer::Start(int port) {
  constexpr int kOn = 1, kOff = 0;
  for (const char* const any : {"[::]", "0.0.0.0"}) {
    const SocketAddress address = SocketAddress::Parse(fmt::format("{}:{}", any, port)).value();
    UniqueFd listener(socket(address.family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
    if (!listener.valid()) continue;
    setsockopt(listener.get(), SOL_SOCKET, SO_REUSEADDR, &kOn, sizeof kOn);
    setsockopt(listener.get(), IPPROTO_TCP, TCP_NODELAY, &kOn, sizeof kOn);
    setsockopt(listener.get(), IPPROTO_IPV6, IPV6_V6ONLY, &kOff, sizeof kOff);
    if (bind(listener.get(), address.data(), address.bytes()) != 0 ||
        listen(listener.get(), SOMAXCONN) != 0) {
      if (errno == EADDRINUSE) break;
      continue;
    }
    try {
      return std::unique_ptr<KeyValueServer>(new KeyValueServer(std::move(listener)));
    } catch (const std::system_error& error) {
      return Fail(Error(StatusCode::kResource, "cannot start a thread: {}", error.what()));
    }
  }
  return Fail(Status(StatusCode::kResource, std::strerror(errno)));
}

KeyValueServer::KeyValueServer(UniqueFd listener)
    : listener_(std::move(listener)),
      thread_(StartServiceThread("hora-rendezvous", [this] { Run(); })) {}

KeyValueServer::~KeyValueServer() {
  end_.store(Now() + kDrainTimeout);
  StopListening();
}

// Unlike close, shutdown also affects the copies in forked children, and wakes the thread.
void KeyValueServer::StopListening() { shutdown(listener_.get(), SHUT_RDWR); }

void KeyValueServer::Run() {
  struct Client {
    UniqueFd socket;
    std::string input, output;
  };
  KeyValueTable table;
  std::vector<Client> clients;
  std::array<char, 1 << 16> buffer;
  for (bool is_listening = true, has_served = false;
       Now() < end_.load() && (is_listening || !clients.empty());) {
    std::vector<pollfd> events{{is_listening ? listener_.get() : -1, POLLIN, 0}};
    for (const Client& client : clients) {
      events.push_back(
          {client.socket.get(), static_cast<short>(client.output.empty() ? POLLIN : POLLOUT), 0});
    }
    // A request may have ended the wait of a client that was visited earlier.
    poll(events.data(), events.size(), std::exchange(has_served, false) ? 0 : kStopCheckMs);
    const pollfd* event = events.data();
    for (Client& client : clients) {
      const int fd = client.socket.get();
      Result<std::size_t> count = 0;
      if ((++event)->revents != 0 && client.output.empty()) {
        count = ReceiveSome(fd, std::as_writable_bytes(std::span(buffer)));
        client.input.append(buffer.data(), count.value_or(0));
      }
      const std::size_t pending = client.input.size();
      const bool is_valid = table.Serve(client.input, client.output);
      has_served = has_served || client.input.size() != pending;
      if (count && !client.output.empty()) {
        count = SendSome(fd, std::as_bytes(std::span(client.output)));
        client.output.erase(0, count.value_or(0));
      }
      if (!count || !is_valid) client.socket = UniqueFd();
    }
    std::erase_if(clients, [](const Client& client) { return !client.socket.valid(); });
    is_listening = is_listening && (events[0].revents & POLLHUP) == 0;
    while (events[0].revents == POLLIN) {
      UniqueFd socket(accept4(listener_.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
      if (!socket.valid()) break;
      SetCongestionControl(socket.get());
      clients.push_back({std::move(socket)});
    }
  }
}

bool ThisProcessListensOn(int port) {
  return std::ranges::any_of(ListDirectory("/proc/self/fd", "*"), [&](const std::string& path) {
    const int fd = ParseNumber<int>(BaseName(path)).value_or(-1);
    return IsListening(fd) && LocalAddressOf(fd).port() == port;
  });
}

}  // namespace hora::bootstrap
