# The everyday words; `make` lists them. Each is a thin call to CMake presets, ctest, pip, pytest.
PYTHON ?= python3
VENV   ?= .venv
TORCH  ?= torch==2.13.0
JOBS   ?= $(shell nproc)
# The CUDA plugin: AUTO (where nvcc is found), REQUIRED, OFF.
HORA_CUDA ?= AUTO
# For what needs a GPU, PYTHON as it is where somebody has named one; else tools/gpu_build.sh looks.
ifneq ($(origin PYTHON),file)
  HORA_PYTHON ?= $(PYTHON)
endif

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-print-directory

BIN := $(abspath $(VENV))/bin
# cmake and ninja may live in the virtual environment; ruff and clang-format always do.
export PATH := $(BIN):$(PATH)
# One compiler process per core, also inside pip; one thread per rank in tests.
export CMAKE_BUILD_PARALLEL_LEVEL := $(JOBS)

# Stamps in the virtual environment, which die with it: all is there that tests need.
SETUP   := $(VENV)/.hora-setup
INSTALL := $(VENV)/.hora-install
# `make run` in a fresh clone needs less of both.
RUN_SETUP   := $(if $(wildcard $(SETUP)),$(SETUP),$(VENV)/.hora-run-setup)
RUN_INSTALL := $(if $(wildcard $(INSTALL)),$(INSTALL),$(VENV)/.hora-run-install)
TOOLS       := pyproject.toml tools/pins.txt $(wildcard tools/setup*.sh)
SOURCES := CMakeLists.txt pyproject.toml \
  $(shell find cmake csrc python -type f -not -path '*/__pycache__/*' 2>/dev/null)
# Of wheels; empty: all that are there.
PYTHONS ?=
# Of fuzzing, for each target.
SECONDS ?= 60
# Of goals; empty: all.
ROWS ?=
# ThreadSanitizer needs a fixed address layout on recent kernels.
FIXED_LAYOUT := $(shell setarch -R true 2>/dev/null && echo setarch -R)

.PHONY: help run setup build install test test-install test-slow chaos soak test-ecosystem check lint format build-gpu test-gpu \
  bench-gpu asan asan-ci build-asan-ci tsan fuzz tidy test-arm wheels wheels-arm bench bench-codecs \
  bench-profiles bench-algorithms bench-ways docs pins clean

help: ## List these words
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

run: $(RUN_INSTALL) ## Set up, build and run the demo: hora on 2 ranks against one process and Gloo
	$(BIN)/horarun -np 2 --no-prefix $(BIN)/python examples/00_demo.py

$(VENV)/.hora-run-setup: $(TOOLS)
	@tools/setup.sh run "$(PYTHON)" "$(VENV)" "$(TORCH)"
	@touch $@

$(VENV)/.hora-run-install: $(RUN_SETUP) $(SOURCES)
	@tools/install.sh $(BIN)/python HORA_PLUGINS=OFF
	@touch $@

setup: $(SETUP) ## Install what is missing: system packages (as root), .venv, torch, tools
$(SETUP): $(TOOLS)
	@tools/setup.sh test "$(PYTHON)" "$(VENV)" "$(TORCH)"
	@touch $@

build: $(SETUP) ## Build the C++ libraries and tests (preset dev)
	cmake --preset dev
	cmake --build --preset dev

install: $(INSTALL) ## Install the package into .venv, with the plugins that this machine can build
$(INSTALL): $(SETUP) $(SOURCES)
	@tools/install.sh $(BIN)/python HORA_PLUGINS=ON HORA_CUDA=$(HORA_CUDA) HORA_WERROR=ON HORA_BUILD_TESTS=ON
	@touch $@

test: check lint $(INSTALL) ## Run every check and test
	cmake --build build/release --target all checkheaders
	ctest --preset release
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh
	@sed 's/^/make test: not tested: /' build/release/left_out.txt

test-install: $(SETUP) ## Test `pip install` of the sdist without root, GitHub or the system's -dev packages
	tools/test_install.sh $(BIN)/python sdist --config-settings=cmake.define.HORA_PLUGINS=OFF

test-slow: $(INSTALL) ## Test how well models learn by each algorithm (10 minutes)
	OMP_NUM_THREADS=1 $(BIN)/horarun -np 4 $(BIN)/python -m pytest -q -p no:cacheprovider \
	  -s --slow -m slow tests/python/parallel

chaos: MINUTES := 15
chaos: $(INSTALL) ## Kill and stop ranks of elastic jobs at random, MINUTES=15, and see what is lost
	OMP_NUM_THREADS=1 $(BIN)/python tests/chaos/chaos.py --cause shm tcp gloo points ranks \
	  --minutes $(MINUTES)

soak: MINUTES := 60
soak: $(INSTALL) ## The same with all that may happen: failing system calls, lost hosts, …, MINUTES=60
	OMP_NUM_THREADS=1 $(BIN)/python tests/chaos/chaos.py --minutes $(MINUTES)

test-ecosystem: $(INSTALL) ## Install and test what stands on process groups: Lightning, Ray Train, …
	tools/test_ecosystem.sh "$(VENV)"

# These three install nothing, and fetch nothing where the libraries are there.
build-gpu test-gpu bench-gpu: export HORA_PYTHON := $(HORA_PYTHON)
build-gpu test-gpu bench-gpu: export VENV := $(VENV)

build-gpu: ## Build what the next two run, for the GPU that is here (needs nvcc)
	tools/gpu_build.sh

test-gpu: ## Run what needs a GPU: kernels, tests on GPU tensors, compute-sanitizer
	tools/run_gpu_tests.sh

bench-gpu: ## Measure on a GPU: packing, launching, a training step, host staging
	tools/run_gpu_benchmarks.sh

check: $(SETUP) ## Check layers, sizes and names
	$(BIN)/python tools/check_layers.py
	$(BIN)/python tools/check_tidy.py

lint: $(SETUP) ## Check style and types: ruff, clang-format, codespell, mypy
	tools/lint.sh

format: $(SETUP) ## Rewrite sources in the project's style
	tools/lint.sh --fix

asan: $(SETUP) ## Run the C++ tests under AddressSanitizer and UndefinedBehaviorSanitizer
	tools/configure_asan.sh
	cmake --build --preset asan
	ctest --preset asan

# Whatever reads what arrives over a network; and what goes on between host and device.
asan-ci: DEVICES := Nccl|Staged|Device|Gpu
asan-ci: build-asan-ci ## The same for the tests of hosts, of strangers and of devices only
	ctest --preset asan \
	  -R '^(wire|net|control|membership|cuda|parameter_server)/|^collectives/.*(Tcp|$(DEVICES))|^engine/.*(Hosts|Unauthenticated|$(DEVICES))'

build-asan-ci: $(SETUP)
	tools/configure_asan.sh
	cmake --build --preset asan --target \
	  $(addsuffix _test,wire net control membership cuda parameter_server collectives engine)

tsan: $(SETUP) ## Run the C++ tests under ThreadSanitizer
	cmake --preset tsan
	cmake --build --preset tsan
	$(FIXED_LAYOUT) ctest --preset tsan

fuzz: $(SETUP) ## Fuzz every decoder, SECONDS=60 each (installs clang as root; skipped without)
	@HORA_SETUP_FUZZ=1 tools/setup_system.sh test "$(PYTHON)"
	tools/run_fuzzers.sh $(SECONDS)

tidy: $(SETUP) ## Run clang-tidy on every source
	$(BIN)/python -m pip install --quiet clang-tidy==18.1.8
	cmake --preset tidy
	cmake --build --preset tidy

test-arm: $(SETUP) ## Run the kernels' tests for aarch64 under qemu (installs a cross compiler as root)
	@HORA_SETUP_ARM=1 tools/setup_system.sh test "$(PYTHON)"
	tools/run_arm_tests.sh

wheels: $(RUN_SETUP) ## Build and try a wheel for each Python from 3.10 to 3.14, into dist/
	tools/make_wheels.sh "$$(uname -m)" "$(VENV)" "$(TORCH)" $(PYTHONS)

wheels-arm: $(RUN_SETUP) ## The same for aarch64, tried under qemu (installs a cross compiler as root)
	@HORA_SETUP_ARM=1 tools/setup_system.sh run "$(PYTHON)"
	tools/gather_arm_packages.sh
	tools/make_wheels.sh aarch64 "$(VENV)" "$(TORCH)" $(PYTHONS)

bench: $(INSTALL) ## Compare with MPI, oneCCL, gloo and the limit of memory (20 minutes)
	$(BIN)/python -m pip install --quiet matplotlib
	cmake build/release -DHORA_BUILD_BENCHMARKS=ON
	cmake --build build/release --target hora_worker memory_worker negotiator_bench
	tools/run_benchmarks.sh

bench-profiles: $(INSTALL) ## Show where the time of each goal goes (needs perf and root; 5 minutes)
	cmake build/release -DHORA_BUILD_BENCHMARKS=ON
	cmake --build build/release --target hora_worker
	mkdir -p build/profiled && cp -r $(VENV)/lib/python*/site-packages/hora build/profiled
	cp build/release/csrc/hora/_core*.so build/profiled/hora # with the names of its functions
	PYTHONPATH=$(abspath build/profiled) $(BIN)/python benchmarks/peers/profiles.py \
	  --output benchmarks/results/profiles.md

bench-codecs: $(INSTALL) ## Measure codecs between two hosts with a slow line (needs root)
	$(BIN)/python benchmarks/algorithms/slow_links.py

bench-algorithms: $(INSTALL) ## The goals of algorithms and codecs, or ROWS="A4 S2" of them (needs root)
	cmake build/release -DHORA_BUILD_BENCHMARKS=ON
	cmake --build build/release --target codec_bench
	$(BIN)/python benchmarks/algorithms/algorithm_goals.py $(ROWS)

bench-ways: $(INSTALL) ## Draw into docs/ what each algorithm and codec sends and learns (needs root)
	$(BIN)/python -m pip install --quiet matplotlib
	$(BIN)/python benchmarks/algorithms/ways_to_train.py
	$(BIN)/python benchmarks/algorithms/pictures_of_ways.py

docs: ## Build the documentation site into site/, with tools in build/docs
	@build/docs/bin/python -c "import jieba, mkdocs" 2>/dev/null || { "$(PYTHON)" -m venv build/docs && \
	  "$(PYTHON)" tools/requirements.py docs | build/docs/bin/pip install --quiet -r /dev/stdin; }
	NO_MKDOCS_2_WARNING=1 build/docs/bin/mkdocs build --strict

pins: ## Write tools/pins.txt anew: the versions that setup installs
	tools/renew_pins.sh "$(PYTHON)"

clean: ## Remove what was built (not .venv)
	rm -rf build dist site $(INSTALL) $(VENV)/.hora-run-install
