- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.148
    waiting_s: 12.037
    transferring_s: 0.007
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 1
      pending:
      - name: accuracy
        kind: allreduce
        call: 0
        age_s: 12.029
        waiter: main
        waited_s: 12.023
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 46
      waiting_s: 0.015
      transferring_s: 0.008
      waited_for:
      - {rank: 1, count: 25, seconds: 0.015, longest_s: 0.006}
      - {rank: 0, count: 21, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 45
        waited_for:
        - {rank: 1, count: 24, seconds: 0.009, longest_s: 0.004}
        - {rank: 0, count: 21, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.018, waiting_s: 12.032, transferring_s: 0.007, calls: 45, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.065, step_pause_s: 0.0, longest_pause_s: 0.105, longest_pause_of_run_s: 0.105}
  stack: [conditional_collective +8, 'dispatch /site-packages/hora/arrays.py:68', 'allreduce /site-packages/hora/arrays.py:117', 'run /site-packages/hora/core/numpy_ops.py:39']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.147
    waiting_s: 11.973
    transferring_s: 0.004
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 2
      pending:
      - name: DistributedOptimizer.0.weight
        kind: allreduce
        call: 0
        age_s: 11.966
        waiter: main
        waited_s: 11.962
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      - name: DistributedOptimizer.0.bias
        kind: allreduce
        call: 0
        age_s: 11.966
        waiter: null
        waited_s: 0.0
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 46
      waiting_s: 0.011
      transferring_s: 0.005
      waited_for:
      - {rank: 0, count: 21, seconds: 0.011, longest_s: 0.004}
      - {rank: 1, count: 25, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 45
        waited_for:
        - {rank: 0, count: 21, seconds: 0.011, longest_s: 0.004}
        - {rank: 1, count: 24, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.019, waiting_s: 11.973, transferring_s: 0.0, calls: 45, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.065, step_pause_s: 0.0, longest_pause_s: 0.105, longest_pause_of_run_s: 0.105}
  stack: [conditional_collective +5, train_with_horovod +4, 'step /site-packages/hora/torch/optimizer/distributed_optimizer.py:517', '_reduce_for_step /site-packages/hora/torch/optimizer/distributed_optimizer.py:532',
    '_finish_reduction /site-packages/hora/torch/optimizer/distributed_optimizer.py:324', '_reduce_and_verify /site-packages/hora/torch/optimizer/distributed_optimizer.py:351', 'finish /site-packages/hora/torch/optimizer/reducer/reducer.py:372']
