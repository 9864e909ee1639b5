# Developer commands; `make help-all` lists them. Each wraps CMake presets, ctest, pip or pytest.
PYTHON ?= python3
VENV   ?= .venv
TORCH  ?= --requirement=tools/pins_torch.txt
JOBS   ?= $(shell nproc)
# The CUDA plugin: AUTO (build if nvcc is found), REQUIRED or OFF.
HORA_CUDA ?= AUTO
# ON treats the compiler's warnings as errors, as CI does.
export HORA_WERROR ?= OFF
# GPU targets use PYTHON if the user set it; otherwise tools/gpu_build.sh searches for a Python.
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
# PyTorch is installed without bytecode, so each process would compile the modules that it imports.
unexport PYTHONDONTWRITEBYTECODE

# Stamp files. They are in the virtual environment, so removing it invalidates them.
SETUP            := $(VENV)/.hora-setup
REGULAR_INSTALL  := $(VENV)/.hora-install
EDITABLE_INSTALL := $(VENV)/.hora-develop
DEMO_INSTALL     := $(VENV)/.hora-run-install
# The installation that the other targets use. It is editable from `make develop` to `make install`.
IS_EDITABLE := $(or $(filter develop,$(MAKECMDGOALS)),$(wildcard $(EDITABLE_INSTALL)))
ifneq ($(filter install,$(MAKECMDGOALS)),)
  IS_EDITABLE :=
endif
INSTALL := $(if $(IS_EDITABLE),$(EDITABLE_INSTALL),$(REGULAR_INSTALL))
# In a fresh clone, `make run` uses a smaller setup and build.
RUN_SETUP   := $(if $(wildcard $(SETUP)),$(SETUP),$(VENV)/.hora-run-setup)
RUN_INSTALL := $(if $(IS_EDITABLE)$(wildcard $(INSTALL)),$(INSTALL),$(DEMO_INSTALL))
TOOLS       := pyproject.toml tools/pins.txt tools/gc_tuning.py $(wildcard tools/setup*.sh)
# The build outputs that `make develop` copies into the source tree.
COMPILED := $(wildcard $(addprefix python/hora/,*.so include share sbom.cdx.json *_omitted.txt))
files_in = $(shell find $(1) -type f -not -path '*/__pycache__/*' 2>/dev/null)
CORE_SOURCES := CMakeLists.txt pyproject.toml python/hora/version.py $(call files_in,cmake csrc include)
SOURCES := $(CORE_SOURCES) $(filter-out $(COMPILED) $(addsuffix /%,$(COMPILED)),$(call files_in,python))
BUILD_OPTIONS := HORA_PLUGINS=ON HORA_CUDA=$(HORA_CUDA) HORA_WERROR=$(HORA_WERROR) HORA_BUILD_TESTS=ON
# Interpreters to build wheels for. Empty means all that are installed.
PYTHONS ?=
# Fuzzing time per target.
SECONDS ?= 60
# The goals of `make bench`, and the rows of `make bench-algorithms`. Empty means all.
GOALS ?=
ROWS ?=
# An interpreter with the earlier version that `make bench` compares with. Empty means none.
REFERENCE_PYTHON ?=
# ThreadSanitizer needs a fixed address layout on recent kernels.
FIXED_LAYOUT := $(shell setarch -R true 2>/dev/null && echo setarch -R)
# .ci/run installs Gloo and MPI and sets TEST_INSTALLED. No C++ test may then be skipped without them.
CHECK_CPP_SKIPS = $(if $(TEST_INSTALLED),! grep -a -A1 ': Skipped$$' \
  build/release/Testing/Temporary/LastTest.log | grep -aE 'hora was built without|mpirun\S* is missing')

# Every target with a description is a command.
.PHONY: $(shell sed -nE 's/^([a-z_-]+):.* \x23\x23 .*/\1/p' Makefile)

MAIN_TARGETS := run install develop test-quick test test-all check lint format docs clean
FORMAT_HELP := sed -E 's/:.*\#\# /\t/' | expand -t 24

##@ Help

help: ## List the main targets
	@for target in $(MAIN_TARGETS); do grep -h "^$$target:" $(MAKEFILE_LIST); done | $(FORMAT_HELP)
	@printf '\nRun `make help-all` to list all targets.\n'

help-all: ## List all targets
	@grep -hE '^([a-z_-]+:.*## |##@ )' $(MAKEFILE_LIST) | sed -E 's/^[a-z]/  &/; s/^##@ (.*)/\n\1:/' | $(FORMAT_HELP)

##@ Build and install

run: $(RUN_INSTALL) ## Set up, build and run the demo: hora on 2 ranks compared with one process and Gloo
	$(BIN)/horarun -np 2 --no-prefix $(BIN)/python examples/00_demo.py

$(VENV)/.hora-run-setup: $(TOOLS)
	@tools/setup.sh run "$(PYTHON)" "$(VENV)" "$(TORCH)"
	@touch $@

# The compiler flags are those of `make install`, which can then reuse the objects.
$(DEMO_INSTALL): $(RUN_SETUP) $(SOURCES)
	@tools/install.sh $(BIN)/python HORA_PLUGINS=OFF HORA_WERROR=$(HORA_WERROR)
	@touch $@

setup: $(SETUP) ## Install missing dependencies: system packages (as root), .venv, torch, tools
$(SETUP): $(TOOLS)
	@tools/setup.sh test "$(PYTHON)" "$(VENV)" "$(TORCH)"
	@touch $@

build: $(SETUP) ## Build the C++ libraries and tests (preset dev)
	cmake --preset dev
	cmake --build --preset dev

install: $(REGULAR_INSTALL) ## Install the package into .venv, with the plugins that this machine can build
$(REGULAR_INSTALL): $(SETUP) $(SOURCES)
	@rm -f $(EDITABLE_INSTALL) $(DEMO_INSTALL)
	@tools/install.sh $(BIN)/python $(BUILD_OPTIONS)
	@touch $@

develop: $(EDITABLE_INSTALL) ## Install in editable mode: an edit of a Python file takes effect at once
$(EDITABLE_INSTALL): $(SETUP) $(CORE_SOURCES)
	@rm -rf $(REGULAR_INSTALL) $(DEMO_INSTALL) $(COMPILED)
	@tools/install.sh --editable $(BIN)/python $(BUILD_OPTIONS)
	@touch $@

clean: ## Remove the build outputs (keeps .venv)
	rm -rf build dist site $(COMPILED) $(REGULAR_INSTALL) $(EDITABLE_INSTALL) $(DEMO_INSTALL)

##@ Check the sources

check: $(SETUP) ## Check layers, sizes and names
	$(BIN)/python tools/check_layers.py
	$(BIN)/python tools/check_tidy.py

lint: $(SETUP) ## Check style and types: ruff, clang-format, codespell, mypy, pyright
	tools/lint.sh

format: $(SETUP) ## Format the sources
	tools/lint.sh --fix

check-headers: $(INSTALL) ## Check that each C++ header compiles alone
	cmake --build build/release --target checkheaders

check-selected: $(INSTALL) ## Check that some stage of CI selects each Python test file
	$(BIN)/python tools/check_selected.py

check-sources: $(INSTALL) ## Run check, lint and check-selected
	$(MAKE) -j 2 check lint check-selected

check-locks: $(INSTALL) ## Check the lock annotations with clang (installs it as root; fails without)
	@HORA_SETUP_FUZZ=1 tools/setup_system.sh test "$(PYTHON)"
	$(BIN)/python tools/check_locks.py

tidy: $(SETUP) ## Run clang-tidy on every source
	$(BIN)/python -m pip install --quiet clang-tidy==18.1.8
	cmake --preset tidy
	cmake --build --preset tidy

##@ Test

test-quick: $(INSTALL) ## Run the Python unit tests, and the parallel tests on 2 ranks
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh quick

test: test-core ## Test every component: the basic tier of the C++ and Python tests
	$(MAKE) test-package

test-core: test-cpp ## Run the part of test that does not depend on hora.torch: the C++ and launcher tests
	tools/run_python_tests.sh launcher

test-package: build-tests ## Run the rest of test
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh package
	@find build/release/omitted -type f -printf 'make test: not tested: %f: ' -exec cat {} \;

test-extended: test-cpp-extended ## Run the extended tier: more rank counts and backends, and long jobs
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh extended

test-slow: export TEST_DEFER_FULL_GC := 1
test-slow: $(INSTALL) ## Run the full tier, without other frameworks and GPUs: convergence, launchers, Slurm, Kubernetes
	OMP_NUM_THREADS=1 $(BIN)/horarun -np 4 $(BIN)/python -m pytest -q -p no:cacheprovider \
	  -s --slow --tier full tests/python/parallel
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -v -p no:cacheprovider --slow --tier full \
	  tests/python/{launch,integration} tests/chaos tests/python/ecosystem/test_kubernetes_cluster.py

test-all: test ## Run test, test-extended and test-slow
	$(MAKE) test-extended
	$(MAKE) test-slow

test-cpp: build-tests ## Run the basic C++ tests
	ctest --preset release -LE extended
	$(CHECK_CPP_SKIPS)

test-cpp-extended: build-tests ## Run the extended C++ tests
	ctest --preset release -L extended
	$(CHECK_CPP_SKIPS)

build-tests: $(INSTALL) ## Build the C++ tests in build/release
	cmake --build build/release

test-launchers: $(INSTALL) ## Run every kind of program under every launcher on two hosts (needs root)
	$(BIN)/python -m pytest -v -p no:cacheprovider --slow tests/python/integration/rendezvous/test_launchers.py

test-schedulers: $(INSTALL) ## As root, test all of Slurm's ways to end a job, and the manifests on a Kubernetes control plane
	$(BIN)/python -m pytest -q -p no:cacheprovider --slow \
	  tests/python/integration/rendezvous/test_slurm_signals.py tests/python/ecosystem/test_kubernetes_cluster.py

##@ Continuous integration

ci: ## Run .ci/run, the checks that every commit must pass (needs root)
	.ci/run

ci-full: ## Run ci and all other stages, if their inputs have changed (needs root); STAGES="asan-ci fuzz" runs these
	.ci/run $(or $(STAGES),--full)

include tools/ci_stages.mk

##@ Other releases of PyTorch

test-versions: RELEASES := oldest_api oldest newest
test-versions: ## Test with the oldest and the newest PyTorch (3 GB each); RELEASES=oldest selects one
	$(MAKE) $(addprefix test-,$(RELEASES))

test-newest: $(INSTALL) ## Run the basic and extended tiers on the newest PyTorch (3 GB), except the basic tests that use no PyTorch
	for suite in package extended; do HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh $$suite newest; done

test-oldest: $(INSTALL) ## Run the tests marked torch_version on the oldest PyTorch that the backend supports
	tools/run_python_tests.sh torch_version oldest

test-oldest_api: $(INSTALL) ## Run the tests marked torch_api on the oldest PyTorch that hora.torch supports
	tools/run_python_tests.sh torch_api oldest_api

install-newest-torch: $(SETUP) ## Install the newest PyTorch into build/torch/newest (3 GB)
	tools/install_torch.sh newest

##@ Other frameworks and systems

test-ecosystem: $(INSTALL) ## Install and test the integrations: Lightning, Ray Train and others
	tools/test_ecosystem.sh "$(VENV)" all
	tools/test_ecosystem.sh "$(VENV)" oldest

# Tests the packaging, so it compiles without optimization.
test-install: SETTINGS := build-type=Debug \
  $(addprefix define.,CMAKE_CXX_FLAGS_DEBUG=-O0 HORA_UNITY_BUILD=ON HORA_PLUGINS=CUDA HORA_CUDA_ARCHITECTURES=90)
test-install: $(SETUP) ## Build and install a wheel without root, GitHub, nvcc or -dev packages, and run the examples
	tools/test_install.sh $(BIN)/python wheel $(addprefix --config-settings=cmake.,$(SETTINGS))

test-systems: $(SETUP) ## As root, install and test hora on conda, Debian testing, uv and the oldest versions; SYSTEMS="conda uv" selects some
	@HORA_SETUP_SYSTEMS=1 tools/setup_system.sh test "$(PYTHON)"
	tools/test_systems.sh $(SYSTEMS)

test-slurm: $(INSTALL) ## As root, run the Slurm jobs on the Slurm of Debian 13 and of Debian unstable
	@HORA_SETUP_SYSTEMS=1 tools/setup_system.sh test "$(PYTHON)"
	tools/test_slurm.sh $(BIN)/python

test-arm: $(SETUP) ## Run the kernel tests for aarch64 under qemu (installs a cross compiler as root)
	@HORA_SETUP_ARM=1 tools/setup_system.sh test "$(PYTHON)"
	tools/run_arm_tests.sh

##@ Simulated and real GPUs

test-cuda: $(INSTALL) ## Install PyTorch's CUDA build (3 GB) and test on simulated GPUs; HOROVOD=checkout adds its suite
	tools/test_cuda.sh $(HOROVOD)

# The GPU targets install nothing, and download nothing if the libraries are installed.
build-gpu test-gpu bench-gpu: export HORA_PYTHON := $(HORA_PYTHON)
build-gpu test-gpu bench-gpu: export VENV := $(VENV)

build-gpu: ## Build for test-gpu and bench-gpu, for this machine's GPU (needs nvcc)
	tools/gpu_build.sh

test-gpu: ## Run the GPU tests: kernels, operations on GPU tensors, compute-sanitizer
	tools/run_gpu_tests.sh

bench-gpu: ## Run the GPU benchmarks: packing, launch overhead, host staging, steps beside DDP on NCCL
	tools/run_gpu_benchmarks.sh

##@ Sanitizers

asan: $(SETUP) ## Run the C++ tests under AddressSanitizer and UndefinedBehaviorSanitizer
	tools/configure_sanitizer.sh asan
	cmake --build --preset asan
	ctest --preset asan

tsan: $(SETUP) ## Run the C++ tests under ThreadSanitizer
	cmake --preset tsan
	cmake --build --preset tsan
	$(FIXED_LAYOUT) ctest --preset tsan

##@ Random tests

fuzz: $(SETUP) ## Fuzz every decoder, SECONDS=60 each (installs clang as root; skipped without)
	@HORA_SETUP_FUZZ=1 tools/setup_system.sh test "$(PYTHON)"
	tools/run_fuzzers.sh $(SECONDS)

test-differential: PROGRAMS := 10000
test-differential: HOST_PROGRAMS := 2000
test-differential: $(INSTALL) ## Compare random torch.distributed programs with Gloo (PROGRAMS=10000; as root, HOST_PROGRAMS=2000 on 3 hosts)
	for ranks in 2 3; do OMP_NUM_THREADS=1 $(BIN)/horarun -np $$ranks $(BIN)/python \
	  tests/python/support/distributed/random_programs.py --count $(PROGRAMS); done
	for layout in 2+1+1 3x1; do $(BIN)/python -m benchmarks.cluster --optional $$layout \
	  tests/python/support/distributed/random_programs.py --count $(HOST_PROGRAMS); done

test-simulations: SIM_SEEDS := 5000
test-simulations: $(INSTALL) ## Run the deterministic simulations with more seeds and with planted bugs (SIM_SEEDS=5000)
	cmake --build build/release --target shm_sim_test cluster_sim_test
	HORA_SIM_SEEDS=$(SIM_SEEDS) build/release/tests/cpp/shm_sim_test
	HORA_SIM_SEEDS=$(SIM_SEEDS) build/release/tests/cpp/cluster_sim_test
	$(BIN)/python tools/planted_bugs.py

chaos: MINUTES := 15
chaos: CASES := 300
chaos: GLOO_CASES := 30
chaos: $(INSTALL) ## Disturb, kill and stop random ranks and check the results (CASES=300 GLOO_CASES=30 MINUTES=15)
	$(BIN)/python tests/chaos/gloo_comparison.py --cases $(GLOO_CASES)
	$(BIN)/python tests/chaos/exact_recovery.py --cases $(CASES)
	OMP_NUM_THREADS=1 $(BIN)/python tests/chaos/chaos.py --minutes $(MINUTES) \
	  --scenario shm tcp gloo syscall-kills rank-faults

soak: MINUTES := 60
soak: $(INSTALL) ## Run chaos with every fault type, such as failing system calls and lost hosts (MINUTES=60)
	OMP_NUM_THREADS=1 $(BIN)/python tests/chaos/chaos.py --minutes $(MINUTES)

##@ Benchmarks

bench: $(INSTALL) install-newest-torch ## Measure and publish every table on the newest PyTorch (3 to 4 hours); GOALS="N5 H3" selects some
	PATH=$(CURDIR)/build/torch/newest/bin:$$PATH \
	  python -m benchmarks.goals --publish --reference-python="$(REFERENCE_PYTHON)" $(GOALS)

bench-codecs: $(INSTALL) ## Measure codecs between two hosts on a slow network link (needs root)
	$(BIN)/python -m benchmarks.goals B2 S1 S2

bench-algorithms: $(INSTALL) ## Measure the algorithm and codec goals; ROWS="A2 S2" selects some (needs root)
	cmake build/release -DHORA_BUILD_BENCHMARKS=ON
	cmake --build build/release --target codec_bench
	$(BIN)/python -m benchmarks.goals $(or $(ROWS),algorithms)

bench-curves: $(INSTALL) ## Plot accuracy against traffic for each algorithm and codec, in docs/ (needs root)
	$(BIN)/python -m pip install --quiet matplotlib
	$(BIN)/python -m benchmarks.algorithms.learning_curves
	$(BIN)/python -m benchmarks.algorithms.plot_learning_curves

##@ Documentation and releases

docs: ## Build the documentation site into site/, with tools in build/docs
	@build/docs/bin/python -c "import jieba, mkdocs" 2>/dev/null || { "$(PYTHON)" -m venv build/docs && \
	  "$(PYTHON)" tools/requirements.py docs | build/docs/bin/pip install --quiet -r /dev/stdin; }
	NO_MKDOCS_2_WARNING=1 build/docs/bin/mkdocs build --strict

wheels: $(RUN_SETUP) ## Build and test a wheel for each Python from 3.10 to 3.15, in dist/
	HORA_CUDA=$(HORA_CUDA) tools/make_wheels.sh "$$(uname -m)" "$(VENV)" "$(TORCH)" $(PYTHONS)

wheels-arm: $(RUN_SETUP) ## Build aarch64 wheels and test them under qemu (installs a cross compiler as root)
	@HORA_SETUP_ARM=1 tools/setup_system.sh run "$(PYTHON)"
	tools/gather_arm_packages.sh
	tools/make_wheels.sh aarch64 "$(VENV)" "$(TORCH)" $(PYTHONS)

record-api: $(SETUP) ## Add the public names of a new release to public_api.txt
	$(BIN)/python tools/public_api.py record

release: $(SETUP) ## Build, check and test the source archive and the wheels, in dist/VERSION; uploads nothing
	HORA_CUDA=$(HORA_CUDA) tools/make_release.sh "$(VENV)" "$(TORCH)" $(PYTHONS)

pins: ## Regenerate tools/pins.txt, the package versions that setup installs
	tools/renew_pins.sh "$(PYTHON)"
