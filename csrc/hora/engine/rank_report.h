// The report of this process: its groups, their pending operations, and where its time has gone.
#pragma once

#include <string>

namespace hora {

class Engine;
class Handle;
class ProcessSet;

// Includes the engine's sets in the report, until the engine is deleted. `is_group` means that the
// engine serves a torch.distributed group. The figures start from zero with the first of the
// present engines. A forked child starts without engines.
void AddToReport(Engine& engine, bool is_group);

// Keeps the set's pending operations, or only the send or receive `message`, in the report for a
// few seconds. Call it before a timeout fails them, so that all ranks can still explain the
// timeout. Replaces the set's earlier record. Thread-safe.
void RecordTimeout(ProcessSet& set, const Handle* message = nullptr);

// States in the report that the script divides calls without shares="auto". Thread-safe.
void ReportFixedShares();

// Returns a JSON object; hora/diagnosis/report.py describes its keys. Any thread may call this
// function. It takes no lock that a thread holds while it waits for other ranks. Unless
// `is_complete` is set, a group lists only the ranks for which this rank has waited longest.
std::string ReportOfThisRank(bool is_complete = false);

}  // namespace hora
