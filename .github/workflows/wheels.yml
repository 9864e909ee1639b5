# Builds and tests the wheels of a release tag, and keeps them as artifacts. It publishes nothing.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.10", "3.11", "3.12", "3.13", "3.14", "3.15"]
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make wheels HORA_CUDA=REQUIRED PYTHONS=python${{ matrix.python }}
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.python }}
          path: dist/*.whl
          if-no-files-found: error
