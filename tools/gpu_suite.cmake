# The tests of `make test-gpu`, as a CTest file. run_gpu_tests.sh runs it and sets the variables.
set(root "${CMAKE_CURRENT_LIST_DIR}/..")
set(python "$ENV{HORA_PYTHON}")
set(gpu_test "${root}/build/gpu/tests/gpu/gpu_test" --gtest_brief=1)
set(pytest "${python}" -m pytest -p no:cacheprovider -q --timeout=400)
set(horarun "${python}" -m hora.launch --no-prefix)
set(sanitizer "${python}" tools/compute_sanitizer.py)
set(calls_nccl env HORA_NCCL_SINGLE_RANK=1)
# The output of pytest, gpu_test and pack_bench if they skipped all or most of their work.
set(nothing_ran "(^|\n)[0-9]+ skipped" "PASSED  . 0 tests" "SKIPPED . [0-9][0-9]+ tests"
                "pack_bench: skipped")

# Adds a test whose command is ARGN. PARTS selects it by its part or by its name.
function(gpu_step part name)
  add_test(${name} ${ARGN})
  set_tests_properties(${name} PROPERTIES LABELS "${part};${name}" TIMEOUT 400
                       WORKING_DIRECTORY "${root}" FAIL_REGULAR_EXPRESSION "${nothing_ran}"
                       SKIP_REGULAR_EXPRESSION "compute_sanitizer: skipped")
endfunction()

gpu_step(cpp kernels ${gpu_test})
gpu_step(cpp pack_bench "${root}/build/gpu/tests/gpu/pack_bench")
gpu_step(cpp nccl env $ENV{NCCL_OF_PYTORCH} ${gpu_test}
         --gtest_filter=NcclGpuTest.SingleRankPassesConformance)

# The multi-rank tests, except the slow Inductor tests.
set(parallel tests/python/parallel --device=cuda -k "not inductor")
set(one_rank ${horarun} -np 1 --gpu-backend nccl ${pytest})
gpu_step(np1 np1-nccl ${calls_nccl} ${one_rank} tests/gpu)
gpu_step(np1 np1-nccl-parallel ${calls_nccl} ${one_rank} ${parallel})
gpu_step(np1 np1-no-call ${one_rank} tests/gpu)
gpu_step(np1 slices ${horarun} -np 1 --gpus-per-rank 1 "${python}" -c
         "import torch\nassert torch.cuda.device_count() == 1\ntorch.ones(1, device='cuda')")
# With a GPU for each rank, `auto` selects NCCL. Otherwise it selects staging.
gpu_step(np2 np2-auto ${horarun} -np 2 --gpu-backend auto ${pytest} tests/gpu)
gpu_step(np2 np2-auto-parallel ${horarun} -np 2 --gpu-backend auto ${pytest} ${parallel})
# NCCL takes ranks with different host IDs for hosts, so these run its kernels even on one GPU.
set(as_host env NCCL_NET=Socket NCCL_SOCKET_IFNAME==lo NCCL_NVLS_ENABLE=0 NCCL_MNNVL_ENABLE=0
            sh -c [[NCCL_HOSTID=rank-$RANK exec "$@"]] sh)
gpu_step(np2 np2-nccl ${horarun} -np 2 --gpu-backend nccl ${as_host} ${pytest} tests/gpu)
gpu_step(np2 np2-staged-tcp env HORA_BACKEND=flat-tcp HORA_FUSION_THRESHOLD_BYTES=0
         ${horarun} -np 2 --gpu-backend staged ${pytest} tests/gpu/test_staging.py)
gpu_step(np2 self-test "${python}" -m hora.cli test --gpu --seconds 5)
gpu_step(np4 np4-auto ${horarun} -np 4 --gpu-backend auto ${pytest} -m depends_on_size tests/gpu)
gpu_step(np4 np4-staged ${horarun} -np 4 --gpu-backend staged ${pytest} tests/gpu)
gpu_step(np4 np4-staged-parallel ${horarun} -np 4 --gpu-backend staged ${pytest} --device=cuda
         tests/python/parallel/operations/test_operations.py
         tests/python/parallel/operations/test_gather_scatter.py
         tests/python/parallel/optimizer/test_gradients.py::test_accumulation_matches_one_process
         tests/python/parallel/optimizer/test_optimizer.py)

# One test is too large for compute-sanitizer, and NcclGpuTest runs NCCL's own kernels.
set(kernels ${gpu_test} --gtest_filter=-*FourGigabytes*:NcclGpuTest*)
set(memcheck ${sanitizer} --tool memcheck --leak-check full --report-api-errors no)
gpu_step(sanitizer memcheck-kernels ${memcheck} ${kernels})
foreach(tool racecheck synccheck initcheck)
  gpu_step(sanitizer ${tool}-kernels ${sanitizer} --tool ${tool} ${kernels})
endforeach()

# PyTorch's caching allocator would hide a use after free.
set(variables PYTORCH_NO_CUDA_MEMORY_CACHING=1 HORA_STALL_ABORT_SECONDS=300
              HORA_START_TIMEOUT_SECONDS=300)
# These tests use each kind of memory, and would leak across a shutdown and a second init.
set(memory_tests ${memcheck} ${pytest} tests/gpu/test_errors.py
                 -k "stay_on_the_device or while_gpu_operation or init_after_shutdown")
gpu_step(sanitizer memcheck-nccl ${calls_nccl} ${variables} HORA_GPU_BACKEND=nccl ${memory_tests})
# The ranks of torchrun need only environment variables, so they work under compute-sanitizer.
gpu_step(sanitizer memcheck-staged env ${variables} HORA_GPU_BACKEND=staged
         "${python}" -m torch.distributed.run --standalone --local-addr 127.0.0.1
         --nproc-per-node 2 --no-python ${memory_tests})
