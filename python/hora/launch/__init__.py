"""The launcher: starts the ranks of a job, forwards their output and cleans up their processes.

``horarun``, ``hora run`` and ``python -m hora.launch`` are the same program. It runs as two
processes, a supervisor and its child that runs the job. If either one is killed, the other one
terminates every rank and every descendant of a rank.

    cli -> options -> JobSpec -> supervisor -> Job -+- ElasticController (membership, restarts)
     |                                              +- output (prefixes, files, terminal)
     |                                              +- SingleHostGroup -> LocalRanks
     |                                              +- MultiHostGroup =ssh=> Agent -> LocalRanks
     +-> external_launcher (replaces this process with srun or mpirun)

A worker group starts processes and carries messages; ``Job`` and ``ElasticController`` make the
decisions. In a multi-host job, an agent on each host is the parent of that host's ranks.
docs/concepts/launcher.md describes the processes and their messages.

``hora.run`` is in ``function``. It starts the launcher, whose ranks run ``function_main``.
"""
