# The targets that exist for .ci/run: parts of the Makefile's targets, and what these parts need.
# The Makefile includes this file.
.PHONY: $(shell sed -nE 's/^([a-z-]+):.*/\1/p' tools/ci_stages.mk)

# Run the tests that depend on PyTorch's release and that test omits.
test-torch-version: $(INSTALL)
	tools/run_python_tests.sh torch_version

# Run the parts of test-newest that every commit must pass, on conda-forge's newest Python.
test-newest-ci: install-conda-python
	PATH=$(CURDIR)/build/conda/venv/bin:$$PATH HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh ci

# Run the parts of test-newest that test-newest-ci omits.
test-newest-rest: $(INSTALL)
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh rest newest

# Install conda-forge's newest Python, the newest PyTorch and hora into build/conda.
install-conda-python: $(INSTALL)
	tools/install_conda_python.sh $(BUILD_OPTIONS)

# Run one job each of Transformers, Lightning, Keras, TensorFlow, Ray and Spark (needs Java).
test-ecosystem-ci: $(INSTALL)
	tools/test_ecosystem.sh "$(VENV)" basic

# Install the frameworks of test-ecosystem-ci.
install-ecosystem-ci: $(SETUP)
	tools/test_ecosystem.sh "$(VENV)" install

# Run the parts of test-cuda that every commit must pass.
test-cuda-ci: $(INSTALL)
	tools/test_cuda.sh --ci

# Run the parts of test-cuda that test-cuda-ci omits.
test-cuda-rest: $(INSTALL)
	tools/test_cuda.sh --rest

# Build the simulated CUDA runtime for test-cuda.
build-cuda-simulator: install-newest-torch
	mkdir -p build/cuda/simulator
	$(MAKE) -s -C tests/cuda_simulator

# Run only the basic network and device tests of asan. tests/cpp/labels.cmake defines the labels.
asan-ci: build-asan-ci
	ctest --preset asan -L asan-ci -LE extended

# Build the tests of asan-ci.
build-asan-ci: $(SETUP)
	tools/configure_sanitizer.sh asan
	cmake --build --preset asan --target \
	  $(addsuffix _test,kernels wire net control membership cuda parameter_server collectives engine)

# Run only the quick tests of the engine and the transport under ThreadSanitizer.
tsan-ci: build-tsan-ci
	$(FIXED_LAYOUT) ctest --preset tsan-ci -L tsan-ci

# Build the tests of tsan-ci.
build-tsan-ci: $(SETUP)
	tools/configure_sanitizer.sh tsan-ci
	cmake --build --preset tsan-ci --target engine_test net_test

# Run the tests of test and test-newest-ci that read the manual.
test-manual: $(INSTALL)
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh manual
	HORA_CUDA=$(HORA_CUDA) tools/run_python_tests.sh manual newest

# Run the tests of test-slow and test-ecosystem that read the manual.
test-manual-rest: export TEST_DEFER_FULL_GC := 1
test-manual-rest: $(INSTALL)
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -v -p no:cacheprovider --slow --tier full \
	  $$(tools/list_manual_tests.sh tests/python/{launch,integration})
	tools/test_ecosystem.sh "$(VENV)" manual
