// An observer that forwards events to several observers.
#pragma once

#include <initializer_list>
#include <vector>

#include "hora/observe/observer.h"

namespace hora {

// Calls the observers in order. They must outlive the list.
class ObserverList final : public Observer {
 public:
  ObserverList(std::initializer_list<Observer*> observers) : observers_(observers) {}

  void OnSubmit(const OpLabel& label, std::uint64_t bytes) override {
    for (Observer* observer : observers_) observer->OnSubmit(label, bytes);
  }
  void OnAgreed(const OpLabel& label) override {
    for (Observer* observer : observers_) observer->OnAgreed(label);
  }
  void OnBatchBegin(const OpLabel& label, std::size_t members, std::uint64_t bytes) override {
    for (Observer* observer : observers_) observer->OnBatchBegin(label, members, bytes);
  }
  void OnInPlace(const OpLabel& label, std::uint64_t bytes) override {
    for (Observer* observer : observers_) observer->OnInPlace(label, bytes);
  }
  void OnBatchEnd(const OpLabel& label, const Status& status) override {
    for (Observer* observer : observers_) observer->OnBatchEnd(label, status);
  }
  void OnComplete(const OpLabel& label, const Status& status) override {
    for (Observer* observer : observers_) observer->OnComplete(label, status);
  }

 private:
  std::vector<Observer*> observers_;
};

}  // namespace hora
