- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.324
    waiting_s: 0.04
    transferring_s: 0.036
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 48
      waiting_s: 0.04
      transferring_s: 0.036
      waited_for:
      - {rank: 1, count: 23, seconds: 0.04, longest_s: 0.01}
      - {rank: 0, count: 25, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 47
        waited_for:
        - {rank: 1, count: 23, seconds: 0.04, longest_s: 0.01}
        - {rank: 0, count: 24, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.188, waiting_s: 0.04, transferring_s: 0.032, calls: 47, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.041, step_pause_s: 0.0, longest_pause_s: 0.129, longest_pause_of_run_s: 0.129}
  stack: [rank_0_saves +13, 'save /site-packages/torch/serialization.py:1003', '_save /site-packages/torch/serialization.py:1259', write +1, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.322
    waiting_s: 11.979
    transferring_s: 0.021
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
        age_s: 11.936
        waiter: main
        waited_s: 11.932
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      - name: DistributedOptimizer.0.bias
        kind: allreduce
        call: 0
        age_s: 11.936
        waiter: null
        waited_s: 0.0
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 48
      waiting_s: 0.047
      transferring_s: 0.026
      waited_for:
      - {rank: 0, count: 25, seconds: 0.047, longest_s: 0.011}
      - {rank: 1, count: 23, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 47
        waited_for:
        - {rank: 0, count: 24, seconds: 0.036, longest_s: 0.008}
        - {rank: 1, count: 23, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.187, waiting_s: 11.969, transferring_s: 0.021, calls: 47, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.037, step_pause_s: 0.0, longest_pause_s: 0.129, longest_pause_of_run_s: 0.129}
  stack: [rank_0_saves +10, train_with_horovod +4, 'step /site-packages/hora/torch/optimizer/distributed_optimizer.py:517', '_reduce_for_step /site-packages/hora/torch/optimizer/distributed_optimizer.py:532',
    '_finish_reduction /site-packages/hora/torch/optimizer/distributed_optimizer.py:324', '_reduce_and_verify /site-packages/hora/torch/optimizer/distributed_optimizer.py:351', 'finish /site-packages/hora/torch/optimizer/reducer/reducer.py:372']
