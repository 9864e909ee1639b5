# The whole CI suite, .ci/run --full, on the default branch. A new checkout has no records of earlier
# runs, so all tests run.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests emulate hosts with network namespaces, which need a privileged container.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size=4g
    env:
      CCACHE_DIR: /var/cache/ccache
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: ${{ env.CCACHE_DIR }}
          key: ccache-${{ github.sha }}
          restore-keys: ccache-
      - uses: mamba-org/setup-micromamba@v2
      - run: make ci-full
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: |
            build/*.log
            build/test-logs
