#include "hora/engine/job_resources.h"

#include <algorithm>
#include <utility>

#include "hora/base/cgroup.h"
#include "hora/membership/reporting/report_service.h"

namespace hora {
namespace {

CpuBudget BudgetOf(const Board& host, int local_rank) {
  return {.cores = host.OwnCores(local_rank), .local_ranks = host.size(), .quota = CpuQuota()};
}

std::shared_ptr<ThreadPool> MakeThreadPool(int threads) {
  return threads > 1 ? std::make_shared<ThreadPool>(threads) : nullptr;
}

int MinOwnCores(const Board& host) {
  int cores = host.OwnCores(0);
  for (int rank = 1; rank < host.size() && cores > 1; ++rank) {
    cores = std::min(cores, host.OwnCores(rank));
  }
  return cores;
}

}  // namespace

JobResources::JobResources(int job_rank, HostLayout job_layout, const Config& job_config,
                           HostGroup group, std::shared_ptr<JobNetwork> job_network)
    : rank(job_rank),
      layout(std::move(job_layout)),
      network_config(job_config.network),
      tunables(group.tunables),
      board(std::move(group.board)),
      network(std::move(job_network)),
      liveness(rank, std::move(group.peers), board, RankMap(job_config.group.global_ranks),
               layout.first_of(layout.host_of(rank))),
      result_memory(std::make_shared<OutputPool>(job_config.data_plane.result_memory_bytes)),
      cpu_budget(BudgetOf(*board, layout.local_of(rank))),
      threads(MakeThreadPool(ThreadCount(job_config.data_plane, cpu_budget))),
      network_threads(NetworkThreadCount(job_config.data_plane, cpu_budget)),
      ranks_sharing_cores(board->RanksSharingCores(layout.local_of(rank))),
      min_own_cores(MinOwnCores(*board)),
      receipts(std::make_shared<SendReceipts>(
          rank, layout, board, network == nullptr ? nullptr : network->global_set()->transport())),
      watcher(board, layout.local_of(rank)) {
  if (network != nullptr) network->group().transport->UseThreads(network_threads);
}

JobResources::~JobResources() = default;

void JobResources::AdoptReportService(std::unique_ptr<ReportService> service) {
  reports_ = std::move(service);
}

NetworkAssessment JobResources::AssessOwnNetwork() const {
  HostNetwork host{.backend = network_config.backend,
                   .local_ranks = cpu_budget.local_ranks,
                   .cores = cpu_budget.OwnCores()};
  if (network != nullptr) host.FindInterfaces(network->group().own_addresses);
  return AssessNetwork(host);
}

bool JobResources::TryAddEngine() {
  int count = engines_.load();
  while (count > 0 && !engines_.compare_exchange_weak(count, count + 1)) {
  }
  return count > 0;
}

void JobResources::RemoveEngine() {
  if (engines_.fetch_sub(1) > 1) return;
  liveness.SendShutdown();
  reports_.reset();
  if (network != nullptr) network->Close();
}

void JobResources::CloseInForkedChild() noexcept {
  if (is_closed_.exchange(true)) return;
  liveness.CloseInForkedChild();
  if (reports_ != nullptr) reports_->CloseInForkedChild();
  if (network != nullptr) network->CloseInForkedChild();
}

}  // namespace hora
