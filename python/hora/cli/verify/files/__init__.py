"""Gives the processes of a run a private, copy-on-write view of the file system.

``tracer`` stops a process at each system call that takes a path, by means of ``ptrace`` and the
``seccomp`` filter. ``system_calls`` lists those calls, and ``redirection`` replaces their paths by
those of the ``overlay``. ``discarded`` finds the large files that are lost with the overlay,
and ``writers`` those that several ranks write.
"""
