- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 24.96
    waiting_s: 19.395
    transferring_s: 0.003
    groups:
    - key: 0/3ad80b784ea35a00
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 3]
      calls_issued: 1
      pending_count: 1
      pending:
      - name: recv from rank 1, tag 0
        kind: recv
        call: 0
        age_s: 0.042
        waiter: main
        waited_s: 0.042
        has_started: false
        waiting_for:
        - [1, 2]
        peer: 1
        tag: 0
      calls: 1
      waiting_s: 19.353
      transferring_s: 0.004
      waited_for:
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      waited_for_messages:
      - {rank: 1, count: 55, seconds: 19.353, longest_s: 1.912}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 55, seconds: 19.353, longest_s: 1.912}
    recent: {elapsed_s: 24.945, waiting_s: 19.395, transferring_s: 0.003, calls: 55, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.142, step_pause_s: 1.912, longest_pause_s: 1.912, longest_pause_of_run_s: 1.912}
  stack: [pipeline_with_slow_stage +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 24.956
    waiting_s: 2.72
    transferring_s: 0.001
    groups:
    - key: 0/3ad80b784ea35a00
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 3]
      calls_issued: 1
      pending_count: 0
      calls: 1
      waiting_s: 2.72
      transferring_s: 0.001
      waited_for:
      - {rank: 0, count: 1, seconds: 0.008, longest_s: 0.008}
      waited_for_messages:
      - {rank: 2, count: 56, seconds: 1.405, longest_s: 0.203}
      - {rank: 0, count: 55, seconds: 1.307, longest_s: 0.201}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 2, count: 56, seconds: 1.405, longest_s: 0.203}
        - {rank: 0, count: 55, seconds: 1.307, longest_s: 0.201}
    recent: {elapsed_s: 24.944, waiting_s: 2.712, transferring_s: 0.009, calls: 111, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.141, step_pause_s: 0.0, longest_pause_s: 0.406, longest_pause_of_run_s: 0.406}
  stack: [pipeline_with_slow_stage +3, run_pipeline +8]
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 24.959
    waiting_s: 19.29
    transferring_s: 0.0
    groups:
    - key: 0/3ad80b784ea35a00
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 3]
      calls_issued: 1
      pending_count: 1
      pending:
      - name: recv from rank 1, tag 0
        kind: recv
        call: 0
        age_s: 1.049
        waiter: main
        waited_s: 1.049
        has_started: false
        waiting_for:
        - [1, 2]
        peer: 1
        tag: 0
      calls: 1
      waiting_s: 18.241
      transferring_s: 0.001
      waited_for:
      - {rank: 0, count: 1, seconds: 0.005, longest_s: 0.005}
      waited_for_messages:
      - {rank: 1, count: 56, seconds: 18.236, longest_s: 1.907}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 56, seconds: 18.236, longest_s: 1.907}
    recent: {elapsed_s: 24.946, waiting_s: 19.286, transferring_s: 0.005, calls: 56, earlier_calls: 0, earlier_s: 0.0, idle_s: 1.049, step_pause_s: 1.907, longest_pause_s: 1.907, longest_pause_of_run_s: 1.907}
  stack: [pipeline_with_slow_stage +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
