- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.127
    waiting_s: 0.019
    transferring_s: 0.009
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 46
      waiting_s: 0.019
      transferring_s: 0.009
      waited_for:
      - {rank: 1, count: 29, seconds: 0.019, longest_s: 0.004}
      - {rank: 0, count: 17, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 45
        waited_for:
        - {rank: 1, count: 29, seconds: 0.019, longest_s: 0.004}
        - {rank: 0, count: 16, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.003, waiting_s: 0.019, transferring_s: 0.009, calls: 45, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.034, step_pause_s: 0.0, longest_pause_s: 0.108, longest_pause_of_run_s: 0.108}
  stack: [uneven_batches_with_horovod +6, evaluate +1]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.127
    waiting_s: 11.951
    transferring_s: 0.009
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
        age_s: 11.933
        waiter: main
        waited_s: 11.93
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      - name: DistributedOptimizer.0.bias
        kind: allreduce
        call: 0
        age_s: 11.933
        waiter: null
        waited_s: 0.0
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 46
      waiting_s: 0.022
      transferring_s: 0.012
      waited_for:
      - {rank: 0, count: 17, seconds: 0.022, longest_s: 0.007}
      - {rank: 1, count: 29, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 45
        waited_for:
        - {rank: 0, count: 16, seconds: 0.018, longest_s: 0.007}
        - {rank: 1, count: 29, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.003, waiting_s: 11.948, transferring_s: 0.009, calls: 45, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.034, step_pause_s: 0.0, longest_pause_s: 0.108, longest_pause_of_run_s: 0.108}
  stack: [uneven_batches_with_horovod +4, train_with_horovod +4, 'step /site-packages/hora/torch/optimizer/distributed_optimizer.py:517', '_reduce_for_step /site-packages/hora/torch/optimizer/distributed_optimizer.py:532',
    '_finish_reduction /site-packages/hora/torch/optimizer/distributed_optimizer.py:324', '_reduce_and_verify /site-packages/hora/torch/optimizer/distributed_optimizer.py:351', 'finish /site-packages/hora/torch/optimizer/reducer/reducer.py:372']
