name: Bug report
description: Report a crash, a hang, a wrong result or a slow job.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. SECURITY.md explains how to report it privately.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: Give a short script, the command that starts it, and the numbers of hosts and ranks.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: >-
        Paste the messages of all ranks, starting with the first error. If the job hangs or is slow,
        also run `hora status` on one of its hosts.
      render: text
  - type: textarea
    id: environment
    attributes:
      label: Output of `hora env`
      description: >-
        Run `hora env` in the job's environment. It prints paths and environment variables, so
        remove anything private.
      render: text
    validations:
      required: true
