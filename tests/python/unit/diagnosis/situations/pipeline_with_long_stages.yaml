- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 74.957
    waiting_s: 48.008
    transferring_s: 0.0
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
      waiting_s: 48.008
      transferring_s: 0.004
      waited_for:
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      waited_for_messages:
      - {rank: 1, count: 6, seconds: 48.008, longest_s: 16.004}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 5, seconds: 48.008, longest_s: 16.004}
    recent: {elapsed_s: 70.932, waiting_s: 48.005, transferring_s: 0.0, calls: 5, earlier_calls: 1, earlier_s: 4.001, idle_s: 6.917, step_pause_s: 16.004, longest_pause_s: 16.004, longest_pause_of_run_s: 16.004}
  stack: [pipeline_with_long_stages +3, run_pipeline +8]
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 74.952
    waiting_s: 50.94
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
      - name: recv from rank 0, tag 0
        kind: recv
        call: 0
        age_s: 6.917
        waiter: main
        waited_s: 6.917
        has_started: false
        waiting_for:
        - [0, 1]
        peer: 0
        tag: 0
      calls: 1
      waiting_s: 44.026
      transferring_s: 0.0
      waited_for:
      - {rank: 0, count: 1, seconds: 0.013, longest_s: 0.013}
      waited_for_messages:
      - {rank: 2, count: 6, seconds: 24.004, longest_s: 8.002}
      - {rank: 0, count: 6, seconds: 20.01, longest_s: 8.006}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 2, count: 6, seconds: 24.004, longest_s: 8.002}
        - {rank: 0, count: 6, seconds: 20.01, longest_s: 8.006}
    recent: {elapsed_s: 74.937, waiting_s: 50.931, transferring_s: 0.01, calls: 12, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.917, step_pause_s: 8.006, longest_pause_s: 8.006, longest_pause_of_run_s: 8.006}
  stack: [pipeline_with_long_stages +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 74.956
    waiting_s: 50.934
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
        age_s: 10.918
        waiter: main
        waited_s: 10.918
        has_started: false
        waiting_for:
        - [1, 2]
        peer: 1
        tag: 0
      calls: 1
      waiting_s: 40.017
      transferring_s: 0.003
      waited_for:
      - {rank: 0, count: 1, seconds: 0.005, longest_s: 0.005}
      waited_for_messages:
      - {rank: 1, count: 6, seconds: 40.012, longest_s: 16.007}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 4, seconds: 32.011, longest_s: 16.007}
    recent: {elapsed_s: 58.93, waiting_s: 42.924, transferring_s: 0.0, calls: 4, earlier_calls: 2, earlier_s: 16.004, idle_s: 10.918, step_pause_s: 16.007, longest_pause_s: 16.007, longest_pause_of_run_s: 16.007}
  stack: [pipeline_with_long_stages +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
