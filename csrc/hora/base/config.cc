#include "hora/base/config.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/parse_number.h"

namespace hora {
namespace {

// Parses variables and remembers the first error. An unset variable leaves `into` unchanged.
class EnvReader {
 public:
  explicit EnvReader(const Config::Lookup& lookup) : lookup_(lookup) {}

  template <class Int>
  void Read(const env::IntegerSpec& spec, Int& into) {
    if (const auto value = ReadNumber(spec, "an integer", "")) into = static_cast<Int>(*value);
  }

  template <class Time>
  void Read(const env::SecondsSpec& spec, Time& into) {
    const char* const note = spec.zero_is_never ? " (0: never)" : "";
    if (spec.zero_is_never && lookup_(spec.name) == "0") {
      into = kNever;
    } else if (const auto seconds = ReadNumber(spec, "a number of seconds", note)) {
      into = FromSeconds(*seconds);
    }
  }

  void Read(const env::ChoiceSpec& spec, std::string& into) {
    const auto text = lookup_(spec.name);
    if (!text) return;
    if (std::ranges::find(spec.choices, *text) != spec.choices.end()) {
      into = *text;
    } else {
      Reject(Error(StatusCode::kInvalidArgument, "{}='{}' is not one of {}", spec.name, *text,
                   StrJoin(spec.choices)));
    }
  }

  void Read(const env::ChoiceSpec& spec, LogLevel& into) {
    std::string name;
    Read(spec, name);
    into = ParseLogLevel(name).value_or(into);
  }

  void Read(const env::TextSpec& spec, std::string& into) {
    into = lookup_(spec.name).value_or(into);
  }

  const Status& status() const { return status_; }

 private:
  template <class Spec, class Value = decltype(Spec::low)>
  std::optional<Value> ReadNumber(const Spec& spec, std::string_view kind, const char* note) {
    const auto text = lookup_(spec.name);
    if (!text) return std::nullopt;
    const std::optional<Value> value = ParseNumber<Value>(*text);
    if (value && *value >= spec.low && *value <= spec.high) return value;
    Reject(Error(StatusCode::kInvalidArgument, "{}='{}' is not {} between {} and {}{}", spec.name,
                 *text, kind, spec.low, spec.high, note));
    return std::nullopt;
  }

  void Reject(Status status) {
    if (status_.ok()) status_ = std::move(status);
  }

  const Config::Lookup& lookup_;
  Status status_;
};

// The launcher of an elastic job sets both variables. See is_elastic in membership/detect.py.
bool IsElastic(const Config::Lookup& lookup) {
  return lookup("HORA_BOOTSTRAP_FD") && lookup("HORA_ELASTIC_TIMEOUT_SECONDS");
}

}  // namespace

Result<Config> Config::From(const Lookup& lookup) {
  Config config;
  EnvReader reader(lookup);
  reader.Read(env::kStallWarningSeconds, config.stall_warning);
  reader.Read(env::kStallAbortSeconds, config.stall_abort);
  reader.Read(env::kStartTimeoutSeconds, config.start_timeout);
  reader.Read(env::kFusionThresholdBytes, config.data_plane.fusion_threshold_bytes);
  reader.Read(env::kWindowBytes, config.data_plane.window_bytes);
  reader.Read(env::kChunkBytes, config.data_plane.chunk_bytes);
  reader.Read(env::kSmallAllreduceBytes, config.data_plane.small_allreduce_bytes);
  reader.Read(env::kUrgentBytes, config.data_plane.urgent_bytes);
  reader.Read(env::kResultMemoryBytes, config.data_plane.result_memory_bytes);
  reader.Read(env::kThreads, config.data_plane.threads);
  reader.Read(env::kJoinDividesBySize, config.join_divides_by_size);
  reader.Read(env::kAutotune, config.autotune.enabled);
  reader.Read(env::kAutotuneWarmupSamples, config.autotune.warmup_samples);
  reader.Read(env::kAutotuneStepsPerSample, config.autotune.steps_per_sample);
  reader.Read(env::kAutotuneMaxSamples, config.autotune.max_samples);
  reader.Read(env::kAutotuneLog, config.autotune.log);
  reader.Read(env::kCacheCapacity, config.cache_capacity);
  reader.Read(env::kTreeFanOut, config.tree_fan_out);
  reader.Read(env::kBackend, config.network.backend);
  reader.Read(env::kControlPlane, config.network.control_plane);
  reader.Read(env::kDataPlane, config.network.data_plane);
  reader.Read(env::kOmitZeros, config.network.omits_zeros);
  reader.Read(env::kPluginDirectory, config.network.plugin_directory);
  if (IsElastic(lookup)) config.network.heartbeat = env::kHeartbeatSeconds.default_value();
  reader.Read(env::kHeartbeatSeconds, config.network.heartbeat);
  reader.Read(env::kGpuBackend, config.device.backend);
  config.device.requires_tls = config.network.data_plane == "tls";
  const bool is_flexible = config.device.backend.empty() || config.device.backend == "prefer-nccl";
  if (config.device.requires_tls && is_flexible) config.device.backend = "auto";
  reader.Read(env::kGpuDeterministic, config.device.is_deterministic);
  reader.Read(env::kNcclRegisterBuffers, config.device.registers_buffers);
  reader.Read(env::kNcclLibrary, config.device.nccl_library);
  reader.Read(env::kNcclSingleRank, config.device.nccl_single_rank);
  reader.Read(env::kPinnedMemoryBytes, config.device.pinned_bytes);
  reader.Read(env::kLogLevel, config.log_level);
  if (!reader.status().ok()) return Fail(reader.status());
  if (config.data_plane.window_bytes % env::kWindowBytes.step != 0) {
    return Fail(Error(StatusCode::kInvalidArgument, "{}='{}' is not a multiple of {}",
                      env::kWindowBytes.name, config.data_plane.window_bytes,
                      env::kWindowBytes.step));
  }
  return config;
}

Result<Config> Config::FromEnvironment() { return From(EnvironmentVariable); }

}  // namespace hora
