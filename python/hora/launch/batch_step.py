"""``horarun --slurm`` in a batch script: runs srun as a child, to forward SIGTERM to its tasks.

srun answers SIGTERM by killing its tasks with SIGKILL. ``scancel --batch``, ``scancel --full`` and
``sbatch --signal=B:TERM`` signal the batch script, so they would allow no time for a checkpoint.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial

from hora.launch.ranks.exit_status import shell_code
from hora.launch.ranks.process_tree import die_with_parent
from hora.launch.ranks.signals import launcher_signals

_QUERY_TIMEOUT_S = 20.0


def is_batch_script(environ: Mapping[str, str]) -> bool:
    """Returns whether sbatch has started this process. salloc and srun signal the tasks."""
    return environ.get("ENVIRONMENT") == "BATCH" and "SLURM_JOB_ID" in environ


def run_srun(argv: Sequence[str], environ: Mapping[str, str], grace_s: float) -> int:
    """Runs srun and returns its exit status. srun gets a SIGTERM ``grace_s`` after its tasks."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    watched = launcher_signals() - {signal.SIGTSTP, signal.SIGCONT}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, watched)
    srun = subprocess.Popen(
        argv,
        env=environ,
        close_fds=False,
        start_new_session=True,  # Slurm also signals the process group of the batch script
        preexec_fn=partial(_prepare_child, os.getpid(), mask),  # noqa: PLW1509
    )
    deadline = None
    while srun.poll() is None:
        if deadline is None:
            info: signal.struct_siginfo | None = signal.sigwaitinfo(watched)
        else:
            info = signal.sigtimedwait(watched, max(0.0, deadline - time.monotonic()))
        if info is None:
            srun.terminate()
            deadline = None
        elif info.si_signo not in (signal.SIGTERM, signal.SIGCHLD):
            srun.send_signal(info.si_signo)
        elif info.si_signo == signal.SIGTERM and deadline is None:
            deadline = time.monotonic() + grace_s * _terminate_tasks(srun.pid, environ, grace_s)
    return shell_code(srun.returncode)


def _prepare_child(parent: int, mask: set[int | signal.Signals]) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    die_with_parent(parent, signal.SIGTERM)


def _terminate_tasks(srun_pid: int, environ: Mapping[str, str], grace_s: float) -> bool:
    """Sends SIGTERM to the tasks of an srun. Returns False if it has not started any."""
    run = partial(
        subprocess.run, env=environ, capture_output=True, text=True, timeout=_QUERY_TIMEOUT_S
    )
    try:
        steps = run(["scontrol", "--oneliner", "show", "step", environ["SLURM_JOB_ID"]]).stdout
        step = re.search(rf"^StepId=(\S+) .*\bSrunHost:Pid=\S+:{srun_pid}\b", steps, re.MULTILINE)
        if step is None:
            return False
        # This fails if Slurm is ending the whole job, in which case it has signaled the tasks.
        run(["scancel", "--signal=TERM", step[1]])
    except (OSError, subprocess.TimeoutExpired) as error:
        print(f"hora: cannot pass SIGTERM on to the ranks: {error}", file=sys.stderr)
    text = f"received SIGTERM: the ranks have {grace_s:g} s to exit (--grace-period)"
    print(f"hora: {text}", file=sys.stderr, flush=True)
    return True
