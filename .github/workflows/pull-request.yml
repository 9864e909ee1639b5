# The checks and the quick tests of each pull request.
name: Pull request

on:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: pull-request-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # In the container, make runs as root and installs the Debian packages that it needs.
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=4g
    env:
      CCACHE_DIR: /var/cache/ccache
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The nightly workflow saves this cache.
      - uses: actions/cache/restore@v4
        with:
          path: ${{ env.CCACHE_DIR }}
          key: ccache-${{ github.sha }}
          restore-keys: ccache-
      - run: make check lint
      - run: make test-quick HORA_WERROR=ON
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: |
            build/*.log
            build/test-logs
