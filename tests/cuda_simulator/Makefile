# Builds the simulator, and hora's CUDA plugin for it. The script `run` calls this file.
ROOT     := $(abspath ../..)
OUT      ?= $(ROOT)/build/cuda/simulator
VENV     := $(ROOT)/build/torch/newest
PACKAGES := $(VENV)/packages
PLUGIN   ?= $(ROOT)/csrc/hora/cuda/plugin

CUDA  := $(PACKAGES)/nvidia/cu13/include
NCCL  := $(PACKAGES)/nvidia/nccl/include
TORCH := $(PACKAGES)/torch
CXXFLAGS := -std=c++20 -O0 -fPIC -fwrapv -MMD -MP -Wall -Wextra -Wno-missing-field-initializers \
  -I$(ROOT)/tests -I$(ROOT)/csrc -isystem $(CUDA) -isystem $(NCCL)
LINK = $(CXX) -shared -Wl,-soname,$(@F) -o $@ $^

objects = $(addprefix $(OUT)/,$(addsuffix .o,$(1)))

.DELETE_ON_ERROR:
all: $(addprefix $(OUT)/,operators.so hora_cuda.so libnccl.so.2 cuda_simulator-0.dist-info) \
  $(addprefix $(OUT)/real_nccl/,libnvidia-ml.so.1 copy.so symbols.txt topology.xml)

$(OUT)/libcuda.so.1: $(call objects,controls cuda_api doorbell memory report simulator cuda_stubs)
	$(LINK)
$(OUT)/libnccl.so.2: $(call objects,exchange nccl_api reductions nccl_stubs) $(OUT)/libcuda.so.1
	$(LINK)
$(OUT)/hora_cuda.so: $(call objects,batched_copy fill \
  $(basename $(notdir $(wildcard $(PLUGIN)/*.cc)))) $(OUT)/libcuda.so.1
	$(LINK) -Wl,-Bsymbolic -Wl,-z,defs
$(OUT)/operators.so: $(call objects,operators) $(OUT)/libcuda.so.1
	$(LINK) -L$(TORCH)/lib -ltorch_cpu -ltorch_cuda -lc10 -lc10_cuda

$(OUT)/operators.o: CXXFLAGS += -isystem $(TORCH)/include
$(OUT)/reductions.o: CXXFLAGS += -O2 -isystem $(TORCH)/include

# The state changes with each installation, which may bring other headers and libraries.
$(OUT)/%.o: %.cc $(VENV)/state
	$(CXX) $(CXXFLAGS) -c $< -o $@
$(OUT)/%.o: $(PLUGIN)/%.cc $(VENV)/state
	$(CXX) $(CXXFLAGS) -c $< -o $@
$(OUT)/%.o: $(PLUGIN)/%.cu $(VENV)/state
	$(CXX) $(CXXFLAGS) -O1 -ffp-contract=off -include host_kernels.h -x c++ -c $< -o $@

# The stubs return cudaErrorNotSupported and ncclInternalError.
$(OUT)/cuda_stubs.o: stubs.sh $(VENV)/state
	./stubs.sh 801 'cu|cuda|__cuda' $(CUDA)/cuda.h $(CUDA)/../lib/libcudart.so.13 \
	  $(TORCH)/lib/libcaffe2_nvrtc.so | $(CC) -fPIC -x c -c - -o $@
$(OUT)/nccl_stubs.o: stubs.sh $(VENV)/state
	./stubs.sh 3 nccl $(NCCL)/../lib/libnccl.so.2 | $(CC) -fPIC -x c -c - -o $@

# The real NCCL; see README.md.
REAL_NCCL_OBJECTS := $(call objects,$(basename $(wildcard real_nccl/*.cc)))
$(REAL_NCCL_OBJECTS): | $(OUT)/real_nccl
$(OUT)/real_nccl:
	mkdir -p $@
$(OUT)/real_nccl/libnvidia-ml.so.1: $(REAL_NCCL_OBJECTS) $(OUT)/libcuda.so.1
	$(LINK) -Wl,-Bsymbolic
# PyTorch may load the original, whose calls of its own functions then reach the simulated NCCL.
$(OUT)/real_nccl/copy.so: $(VENV)/state | $(OUT)/real_nccl
	cp $(NCCL)/../lib/libnccl.so.2 $@
$(OUT)/real_nccl/symbols.txt: $(OUT)/real_nccl/copy.so
	nm $< | sed -nE '/ [tT] cuda[A-Z]\w*$$/p' >$@
$(OUT)/real_nccl/topology.xml: real_nccl/topology.sh | $(OUT)/real_nccl
	$< >$@

# Makes `import torch` and pytest load the simulator's Python modules.
$(OUT)/cuda_simulator-0.dist-info: entry_points.txt
	mkdir -p $@ && cp $< $@ && printf 'Name: cuda_simulator\nVersion: 0\n' >$@/METADATA && touch $@

-include $(wildcard $(OUT)/*.d $(OUT)/real_nccl/*.d)
