- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 25.049
    waiting_s: 12.597
    transferring_s: 0.002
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
        age_s: 0.515
        waiter: main
        waited_s: 0.515
        has_started: false
        waiting_for:
        - [1, 2]
        peer: 1
        tag: 0
      calls: 1
      waiting_s: 12.082
      transferring_s: 0.003
      waited_for:
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      waited_for_messages:
      - {rank: 1, count: 62, seconds: 12.082, longest_s: 0.809}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 62, seconds: 12.082, longest_s: 0.809}
    recent: {elapsed_s: 25.035, waiting_s: 12.597, transferring_s: 0.002, calls: 62, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.515, step_pause_s: 0.809, longest_pause_s: 0.809, longest_pause_of_run_s: 0.809}
  stack: [pipeline +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 25.047
    waiting_s: 12.566
    transferring_s: 0.001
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
      - name: recv from rank 2, tag 0
        kind: recv
        call: 0
        age_s: 0.311
        waiter: main
        waited_s: 0.311
        has_started: false
        waiting_for:
        - [2, 3]
        peer: 2
        tag: 0
      calls: 1
      waiting_s: 12.255
      transferring_s: 0.001
      waited_for:
      - {rank: 0, count: 1, seconds: 0.007, longest_s: 0.007}
      waited_for_messages:
      - {rank: 0, count: 62, seconds: 6.221, longest_s: 0.403}
      - {rank: 2, count: 62, seconds: 6.027, longest_s: 0.404}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 0, count: 62, seconds: 6.221, longest_s: 0.403}
        - {rank: 2, count: 62, seconds: 6.027, longest_s: 0.404}
    recent: {elapsed_s: 25.038, waiting_s: 12.559, transferring_s: 0.008, calls: 124, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.311, step_pause_s: 0.404, longest_pause_s: 0.404, longest_pause_of_run_s: 0.404}
  stack: [pipeline +3, run_pipeline +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'recv /site-packages/torch/distributed/distributed_c10d.py:2799', 'wait /site-packages/hora/torch/distributed/work.py:71',
    '_wait /site-packages/hora/torch/distributed/work.py:210']
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 25.049
    waiting_s: 12.469
    transferring_s: 0.002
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
      waiting_s: 12.469
      transferring_s: 0.003
      waited_for:
      - {rank: 0, count: 1, seconds: 0.001, longest_s: 0.001}
      waited_for_messages:
      - {rank: 1, count: 62, seconds: 12.468, longest_s: 0.807}
      recent:
        calls: 0
        waited_for_messages:
        - {rank: 1, count: 62, seconds: 12.468, longest_s: 0.807}
    recent: {elapsed_s: 25.035, waiting_s: 12.468, transferring_s: 0.003, calls: 62, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.311, step_pause_s: 0.807, longest_pause_s: 0.807, longest_pause_of_run_s: 0.807}
  stack: [pipeline +3, run_pipeline +8]
