- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 17.188
    waiting_s: 14.994
    transferring_s: 0.015
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 48
      pending_count: 1
      pending:
      - name: 'barrier #48'
        kind: barrier
        call: 48
        age_s: 14.968
        waiter: main
        waited_s: 14.968
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 47
      waiting_s: 0.026
      transferring_s: 0.016
      waited_for:
      - {rank: 1, count: 27, seconds: 0.026, longest_s: 0.006}
      - {rank: 0, count: 20, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 46
        waited_for:
        - {rank: 1, count: 27, seconds: 0.026, longest_s: 0.006}
        - {rank: 0, count: 19, seconds: 0.0, longest_s: 0.0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: metrics
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 0
      waiting_s: 0.0
      transferring_s: 0.0
      recent: {calls: 0}
    recent: {elapsed_s: 17.181, waiting_s: 14.994, transferring_s: 0.015, calls: 46, earlier_calls: 0, earlier_s: 0.0, idle_s: 14.968, step_pause_s: 0.0, longest_pause_s: 0.121, longest_pause_of_run_s: 0.121}
  stack: [call_in_another_group +10, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 17.191
    waiting_s: 15.004
    transferring_s: 0.024
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 47
      pending_count: 0
      calls: 47
      waiting_s: 0.032
      transferring_s: 0.025
      waited_for:
      - {rank: 0, count: 20, seconds: 0.032, longest_s: 0.014}
      - {rank: 1, count: 27, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 46
        waited_for:
        - {rank: 0, count: 19, seconds: 0.03, longest_s: 0.014}
        - {rank: 1, count: 27, seconds: 0.0, longest_s: 0.0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: metrics
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 1
      pending_count: 1
      pending:
      - name: 'barrier #1'
        kind: barrier
        call: 1
        age_s: 14.967
        waiter: main
        waited_s: 14.971
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 0
      waiting_s: 0.0
      transferring_s: 0.0
      recent: {calls: 0}
    recent: {elapsed_s: 17.184, waiting_s: 15.001, transferring_s: 0.027, calls: 46, earlier_calls: 0, earlier_s: 0.0, idle_s: 14.972, step_pause_s: 0.0, longest_pause_s: 0.121, longest_pause_of_run_s: 0.121}
  stack: [call_in_another_group +10, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
