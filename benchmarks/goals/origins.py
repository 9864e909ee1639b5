"""The release, the machine and the software of the published figures."""

from __future__ import annotations

from benchmarks.goals.results import Tables


def _with_details(table: str) -> tuple[str, ...]:
    return table, f"{table}-passes", f"{table}-memory", f"{table}-distance"


# The tables of each subject. They must have one origin, because the pages compare or combine them.
SUBJECTS = {
    "MiniLM on one host": _with_details("encoder"),
    "DistilGPT-2": _with_details("decoder"),
    "T5-small": _with_details("translation"),
    "wav2vec2": _with_details("speech"),
    "MiniLM on two hosts": ("encoder-hosts", "encoder-hosts-passes"),
    "MiniLM on 8 ranks": ("eight-ranks", "eight-ranks-passes"),
    "a slow rank": ("slow-rank",),
    "equal lengths and ranks": ("balanced",),
    "the time that a call adds": ("whole-batch-added",),
    "loading whole batches": ("loading", "loading-time", "call-share"),
    "parallel loading": tuple(
        f"loader-{name}" for name in ("cpu", "memory", "hosts", "bytes", "small", "simulated")
    ),
    "autocast on a slow link": ("autocast", "autocast-bytes"),
    "packed gradients": ("packed-allreduce", "packed-steps", "packed-bytes"),
    "step times": ("step-time",),
    "compiled models": ("compiled",),
    "fine-tuning": ("fine-tuning",),
    "restarts": ("restarts",),
    "steps on one host": ("steps",),
    "inference": ("inference",),
    "compression": ("compression",),
    "parameter servers": ("stragglers",),
    "many cores": ("many-cores-time",),
    "page faults": ("freed-memory",),
    "collectives on limited links": ("switch", "racks"),
    "collectives on distant hosts": ("distant", "first-calls", "after-pause", "small-distant"),
    "collectives on two hosts": ("two-hosts", "allreduce-cpu"),
    "collectives on one host": ("one-host", "small-calls", "idle"),
}
# The tables that a page shows. Publishing saves no others.
PUBLISHED_TABLES = frozenset(name for names in SUBJECTS.values() for name in names)


def origins_of(tables: Tables, subject: str) -> set[str]:
    """Returns the origins of a subject's rows. It has several only while it is being measured."""
    return {row.origin for name in SUBJECTS[subject] for row in tables.get(name, {}).values()}


def describe(tables: Tables) -> str:
    """Returns the origin of most subjects, and a list of the other origins with their subjects."""
    subjects: dict[str, list[str]] = {}
    for subject in SUBJECTS:
        for origin in sorted(origins_of(tables, subject)):
            subjects.setdefault(origin, []).append(subject)
    if not subjects:
        return ""
    main = max(subjects, key=lambda origin: len(subjects[origin]))
    del subjects[main]
    if not subjects:
        return f"Measured with {main}."
    others = (f"- With {origin}: {', '.join(names)}." for origin, names in subjects.items())
    return "\n".join((f"Measured with {main}, except for these figures:\n", *others))
