#include "simulated_device/simulated_stream.h"

#include <algorithm>
#include <utility>

#include "hora/base/format.h"

namespace hora {

// --- SimulatedCapture ----------------------------------------------------------------------------

void SimulatedCapture::Add(const SimulatedStream* stream, SimulatedWork work) {
  const MutexLock lock(mutex_);
  work_.push_back(std::move(work));
  ++streams_[stream].works;
}

std::uint64_t SimulatedCapture::CountOf(const SimulatedStream* stream) {
  const MutexLock lock(mutex_);
  return streams_[stream].works;
}

void SimulatedCapture::Join(const SimulatedStream* stream, std::uint64_t count) {
  const MutexLock lock(mutex_);
  Recorded& recorded = streams_[stream];
  recorded.joined = std::max(recorded.joined, count);
}

void SimulatedCapture::Invalidate(std::string why) {
  const MutexLock lock(mutex_);
  if (invalid_.empty()) invalid_ = std::move(why);
}

Result<SimulatedGraph> SimulatedCapture::End(const SimulatedStream* origin) {
  const MutexLock lock(mutex_);
  for (const auto& [stream, recorded] : streams_) {
    if (stream != origin && recorded.joined < recorded.works && invalid_.empty()) {
      invalid_ = "another stream has work that was never joined";
    }
  }
  if (!invalid_.empty()) {
    return Fail(Error(StatusCode::kInvalidArgument, "the capture is not valid: {}", invalid_));
  }
  return std::make_shared<const std::vector<SimulatedWork>>(std::exchange(work_, {}));
}

// --- SimulatedStream -----------------------------------------------------------------------------

SimulatedStream::SimulatedStream(int device) : device_(device), thread_([this] { Work(); }) {}

SimulatedStream::~SimulatedStream() {
  {
    const MutexLock lock(mutex_);
    ended_ = true;
    held_ = false;
  }
  changed_.notify_all();
  thread_.join();
}

void SimulatedStream::Enqueue(SimulatedWork work) {
  {
    const MutexLock lock(mutex_);
    if (const CaptureRef capture = capture_.lock()) return capture->Add(this, std::move(work));
    work_.push_back(std::move(work));
  }
  changed_.notify_all();
}

void SimulatedStream::SetHeld(bool held) {
  {
    const MutexLock lock(mutex_);
    held_ = held;
  }
  changed_.notify_all();
}

void SimulatedStream::SetCapture(CaptureRef capture) {
  const MutexLock lock(mutex_);
  capture_ = std::move(capture);
}

CaptureRef SimulatedStream::capture() {
  const MutexLock lock(mutex_);
  return capture_.lock();
}

void SimulatedStream::Work() {
  MutexLock lock(mutex_);
  while (true) {
    changed_.wait(lock, [this]() HORA_REQUIRES(mutex_) {
      return (!held_ && !work_.empty()) || (ended_ && work_.empty());
    });
    if (work_.empty()) return;
    SimulatedWork next = std::move(work_.front());
    work_.pop_front();
    lock.unlock();
    next();
    next = nullptr;  // release its captures before taking the lock
    lock.lock();
  }
}

// --- SimulatedEvent ------------------------------------------------------------------------------

void SimulatedEvent::Record(SimulatedStream& stream) {
  const CaptureRef capture = stream.capture();
  MutexLock lock(state_->mutex);
  state_->captured = capture != nullptr;
  state_->capture = capture;
  state_->stream = &stream;
  if (capture != nullptr) {
    state_->works = capture->CountOf(&stream);
    return;
  }
  const std::uint64_t record = ++state_->recorded;
  lock.unlock();
  stream.Enqueue([state = state_, record] {
    const MutexLock reaching(state->mutex);
    state->reached = std::max(state->reached, record);
    state->changed.notify_all();
  });
}

Status SimulatedEvent::EnqueueWait(SimulatedStream& stream) const {
  const CaptureRef stream_capture = stream.capture();
  MutexLock lock(state_->mutex);
  if (state_->captured) {
    const CaptureRef event_capture = state_->capture.lock();
    if (event_capture == nullptr ||
        (stream_capture != nullptr && stream_capture != event_capture)) {
      if (stream_capture != nullptr)
        stream_capture->Invalidate("a stream waits for an event of another capture");
      return Error(StatusCode::kResource, "the event belongs to another capture");
    }
    event_capture->Join(state_->stream, state_->works);
    if (stream_capture == nullptr) stream.SetCapture(event_capture);
    return Status::Ok();
  }
  const std::uint64_t record = state_->recorded;
  if (record == 0) return Status::Ok();
  if (stream_capture != nullptr) {
    stream_capture->Invalidate("a stream waits for an event that was recorded outside");
    return Error(StatusCode::kResource, "the event was recorded outside of the capture");
  }
  lock.unlock();
  stream.Enqueue([state = state_, record] {
    MutexLock waiting(state->mutex);
    state->changed.wait(waiting, [&] { return state->reached >= record; });
  });
  return Status::Ok();
}

Status SimulatedEvent::CheckNotCaptured() const {
  if (!state_->captured) return Status::Ok();
  if (const CaptureRef capture = state_->capture.lock()) {
    capture->Invalidate("the host queried one of its events");
  }
  return Error(StatusCode::kResource, "a captured event cannot be queried");
}

Result<bool> SimulatedEvent::IsDone() const {
  const MutexLock lock(state_->mutex);
  if (Status status = CheckNotCaptured(); !status.ok()) return Fail(status);
  return state_->reached >= state_->recorded;
}

Result<bool> SimulatedEvent::AwaitUntil(TimePoint deadline) const {
  MutexLock lock(state_->mutex);
  if (Status status = CheckNotCaptured(); !status.ok()) return Fail(status);
  return state_->changed.wait_until(lock, deadline,
                                    [&] { return state_->reached >= state_->recorded; });
}

}  // namespace hora
