"""The entry point of ``hora COMMAND``. Each command's module is imported only when it is run."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence

import hora

_USAGE = """\
usage: hora <command> [options]

Collective communication for distributed training.

commands:
  run         launch N ranks of a command on one or more hosts (same as horarun)
  exec        run a command as a task of srun or mpirun, with torchrun's variables
  verify      check that a converted script trains like its original
  status      show why a running job is slow or stuck
  check       check the installation and this host, and suggest fixes
  test        run a 30-second self-test on one or more hosts
  bench       benchmark collectives on this host, in the format of nccl-tests
  env         print versions, platform and paths for a bug report
  timeline    merge the timelines of several ranks into one trace
  server      run a parameter server for hvd.ParameterServer()
  kubernetes  print Kubernetes manifests that run a command on N ranks
  install-horovodrun
              install a horovodrun command, so that Horovod's job scripts need no edit

options:
  -h, --help     show this help
  -V, --version  show the version

examples:
  hora run -np 4 python train.py         train on 4 ranks of this host
  hora verify --original old.py new.py   compare the gradients of two scripts
  hora status --watch                    watch a job that is running on this host
  hora test -H h1:2,h2:2                 test two hosts with 2 ranks each
  hora test --gpu                        test the GPUs of this host
  hora env --variables                   describe every HORA_* variable
  hora timeline merge OUT FILE...        merge timelines for Perfetto
  hora bench plot LOG -o autotune.png    plot the autotuner's log

Run 'hora <command> --help' for the options of a command.
"""
_EXIT_INTERRUPTED = 130  # 128 + SIGINT
# The module of each command. It has a function main(argv) that returns the exit status.
_COMMANDS = {
    "run": "hora.launch.cli",
    "exec": "hora.cli.exec_task",
    "verify": "hora.cli.verify",
    "status": "hora.cli.status",
    "env": "hora.cli.environment",
    "check": "hora.cli.check",
    "test": "hora.cli.self_test",
    "server": "hora.cli.server",
    "kubernetes": "hora.cli.kubernetes",
    "install-horovodrun": "hora.cli.install_horovodrun",
    "timeline": "hora.cli.timeline",
    "bench": "hora.cli.bench",
}


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit status, which is 2 for a usage error."""
    args = list(sys.argv[1:] if argv is None else argv)
    name = args.pop(0) if args else "--help"
    if name in ("-h", "--help", "help"):
        print(_USAGE, end="")
        return 0
    if name in ("-V", "--version"):
        print(f"hora {hora.__version__}")
        return 0
    if name not in _COMMANDS:
        from hora.config.parsers import did_you_mean

        kind = "option" if name.startswith("-") else "command"
        hint = did_you_mean(name, [*_COMMANDS, "--help", "--version"])
        print(f"hora: unknown {kind} {name!r}{hint}\nTry 'hora --help'.", file=sys.stderr)
        return 2
    run = importlib.import_module(_COMMANDS[name]).main
    try:
        return int(run(args, program="hora run") if name == "run" else run(args))
    except KeyboardInterrupt:
        return _EXIT_INTERRUPTED
