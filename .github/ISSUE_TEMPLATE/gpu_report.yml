name: GPU report
description: Report the result of hora's self-test on your GPUs, whether it passes or fails.
body:
  - type: dropdown
    id: result
    attributes:
      label: Result of `hora test --gpu`
      options:
        - It passed
        - It failed
        - It did not finish
    validations:
      required: true
  - type: textarea
    id: self-test
    attributes:
      label: Output of `hora test --gpu`
      description: If the test failed, add the output of `hora check`.
      render: text
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Output of `hora env`
      description: It prints paths and environment variables, so remove anything private.
      render: text
    validations:
      required: true
  - type: textarea
    id: hardware
    attributes:
      label: GPUs and network
      description: >-
        Paste the output of `nvidia-smi` and `nvidia-smi topo -m`. For several hosts, also name the
        network between them.
      render: text
  - type: textarea
    id: training
    attributes:
      label: Training jobs
      description: If you have also trained a model, give the command and the outcome.
