// Sending, receiving and waiting on non-blocking stream sockets.
#pragma once

#include <sys/socket.h>
#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"

namespace hora {

// These functions return the number of bytes transferred, or 0 if the call would block, and never
// raise SIGPIPE. End of stream and all errors are kPeerFailed and do not name the peer. The buffers
// must hold at least one byte.
// With `continues`, the kernel holds a partial packet back for the next send.
Result<std::size_t> SendSome(int fd, std::span<const iovec> buffers, bool continues = false);
Result<std::size_t> ReceiveSome(int fd, std::span<const iovec> buffers);
Result<std::size_t> SendSome(int fd, std::span<const std::byte> bytes, bool continues = false);
Result<std::size_t> ReceiveSome(int fd, std::span<std::byte> into);

// Returns the poll(2) timeout for `deadline`: rounded up, not negative and at most one hour.
int PollTimeoutMs(TimePoint deadline);

// Waits for the poll(2) `events`, an error or a hang-up. Returns false at the deadline or if the
// wait is cancelled (see CheckCancelled).
bool AwaitSocket(int fd, short events, TimePoint deadline);
bool AwaitSocket(int fd, short events, RunningDeadline& deadline);
bool IsReady(int fd, short events);  // the same check, without waiting

// Returns true if the peer has closed the connection, even if unread data remains.
bool HasClosed(int fd);

bool IsListening(int fd);  // false unless `fd` is a listening socket

// Calls epoll_ctl, with `id` as the data of the events. On failure, returns false and sets errno.
bool EpollControl(int epoll, int operation, int fd, std::uint32_t events, std::uint64_t id);

// Prefixes the message of `cause` with the peer's address: "10.0.0.1:4000: connection closed ...".
//
// Every error of Dial, Handshake, Channel and FrameStream already starts with this prefix. To avoid
// repeating the address, their callers use WithPeerName only for their own errors.
Status WithPeerName(const std::string& peer, const Status& cause);

// Makes the close of a socket reset its connection, and discard the unsent bytes.
void ResetOnClose(int fd);

// Returns a non-blocking Unix socket on which `attach`, which is bind or connect, has succeeded for
// the abstract name. Otherwise sets errno.
UniqueFd OpenAbstractSocket(const std::string& name,
                            int (*attach)(int, const sockaddr*, socklen_t));

}  // namespace hora
