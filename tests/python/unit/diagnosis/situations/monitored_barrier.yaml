- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 7.052
    waiting_s: 6.039
    transferring_s: 0.001
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 11
      pending_count: 1
      pending:
      - name: recv from rank 1, tag -2147483648
        kind: recv
        call: 0
        age_s: 6.037
        waiter: main
        waited_s: 6.037
        has_started: false
        waiting_for:
        - [1, 2]
        peer: 1
        tag: -2147483648
      calls: 11
      waiting_s: 0.003
      transferring_s: 0.002
      waited_for:
      - {rank: 1, count: 4, seconds: 0.003, longest_s: 0.002}
      - {rank: 0, count: 7, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 10
        waited_for:
        - {rank: 1, count: 3, seconds: 0.0, longest_s: 0.0}
        - {rank: 0, count: 7, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 7.043, waiting_s: 6.037, transferring_s: 0.003, calls: 10, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.037, step_pause_s: 0.0, longest_pause_s: 0.101, longest_pause_of_run_s: 0.101}
  stack: [monitored_barrier +9, '_call_with_fallback /site-packages/hora/legacy_c10d/patches/c10d_functions.py:42', 'monitored_barrier /site-packages/hora/legacy_c10d/c10d_functions.py:42', 'monitored_barrier
      /site-packages/hora/torch/distributed/collectives.py:311', '_run_monitored_barrier /site-packages/hora/legacy_c10d/process_group.py:194', '_run_monitored_barrier /site-packages/hora/torch/distributed/collectives.py:316',
    'inner /lib/python3.11/contextlib.py:81', 'monitored_barrier /site-packages/hora/torch/distributed/monitored_barrier.py:36', '<dictcomp> /site-packages/hora/torch/distributed/monitored_barrier.py:36',
    '_await /site-packages/hora/torch/distributed/monitored_barrier.py:59', 'wait /site-packages/hora/torch/distributed/work.py:71', '_wait /site-packages/hora/torch/distributed/work.py:210']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 7.053
    waiting_s: 0.003
    transferring_s: 0.001
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 11
      pending_count: 0
      calls: 11
      waiting_s: 0.003
      transferring_s: 0.001
      waited_for:
      - {rank: 0, count: 7, seconds: 0.003, longest_s: 0.001}
      - {rank: 1, count: 4, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 10
        waited_for:
        - {rank: 0, count: 7, seconds: 0.003, longest_s: 0.001}
        - {rank: 1, count: 3, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 7.046, waiting_s: 0.003, transferring_s: 0.001, calls: 10, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.039, step_pause_s: 0.0, longest_pause_s: 0.102, longest_pause_of_run_s: 0.102}
  stack: [monitored_barrier +8, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
