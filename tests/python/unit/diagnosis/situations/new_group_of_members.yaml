- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 8.048
    waiting_s: 8.034
    transferring_s: 0.009
    groups:
    - key: 0/3ad80b784ea35a00
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 3]
      calls_issued: 2
      pending_count: 1
      pending:
      - {name: 'barrier #2', kind: barrier, call: 2, age_s: 8.027, waiter: main, waited_s: 8.029, has_started: false, peer: null, tag: null}
      calls: 1
      waiting_s: 0.003
      transferring_s: 0.005
      waited_for:
      - {rank: 1, count: 1, seconds: 0.003, longest_s: 0.003}
      recent: {calls: 0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: undefined
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 1
      pending_count: 0
      calls: 1
      waiting_s: 0.001
      transferring_s: 0.004
      waited_for:
      - {rank: 1, count: 1, seconds: 0.001, longest_s: 0.001}
      recent:
        calls: 1
        waited_for:
        - {rank: 1, count: 1, seconds: 0.001, longest_s: 0.001}
    recent: {elapsed_s: 8.036, waiting_s: 8.031, transferring_s: 0.005, calls: 1, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.029, step_pause_s: 0.0, longest_pause_s: 0.007, longest_pause_of_run_s: 0.007}
  stack: [new_group_of_members +7, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 8.045
    waiting_s: 8.03
    transferring_s: 0.006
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
      waiting_s: 0.0
      transferring_s: 0.007
      waited_for:
      - {rank: 1, count: 1, seconds: 0.0, longest_s: 0.0}
      recent: {calls: 0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: undefined
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 1
      pending_count: 0
      calls: 1
      waiting_s: 0.0
      transferring_s: 0.0
      waited_for:
      - {rank: 1, count: 1, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 1
        waited_for:
        - {rank: 1, count: 1, seconds: 0.0, longest_s: 0.0}
    - key: 2/29092348d1d86551
      name: '2'
      desc: undefined
      process_set: null
      ranks:
      - [1, 3]
      calls_issued: 1
      pending_count: 1
      pending:
      - {name: 'barrier #1', kind: barrier, call: 1, age_s: 8.029, waiter: main, waited_s: 8.03, has_started: false, peer: null, tag: null}
      calls: 0
      waiting_s: 0.0
      transferring_s: 0.0
      recent: {calls: 0}
    recent: {elapsed_s: 8.036, waiting_s: 8.03, transferring_s: 0.005, calls: 1, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.035, step_pause_s: 0.0, longest_pause_s: 0.001, longest_pause_of_run_s: 0.001}
  stack: [new_group_of_members +6, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 8.047
    waiting_s: 8.039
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
      waiting_s: 0.003
      transferring_s: 0.001
      waited_for:
      - {rank: 1, count: 1, seconds: 0.003, longest_s: 0.003}
      recent: {calls: 0}
    - key: 1/29092348d1d86551
      name: '1'
      desc: undefined
      process_set: null
      ranks:
      - [1, 3]
      calls_issued: 1
      pending_count: 1
      pending:
      - {name: 'barrier #1', kind: barrier, call: 1, age_s: 8.035, waiter: main, waited_s: 8.036, has_started: false, peer: null, tag: null}
      calls: 0
      waiting_s: 0.0
      transferring_s: 0.0
      recent: {calls: 0}
    recent: {elapsed_s: 8.04, waiting_s: 8.036, transferring_s: 0.004, calls: 0, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.04, step_pause_s: 0.0, longest_pause_s: 0.0, longest_pause_of_run_s: 0.0}
  stack: [new_group_of_members +6, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
