- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 12.092
    waiting_s: 12.056
    transferring_s: 0.0
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 2
      pending_count: 1
      pending:
      - name: 'barrier #2'
        kind: barrier
        call: 2
        age_s: 12.055
        waiter: main
        waited_s: 12.064
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 1
      waiting_s: 0.0
      transferring_s: 0.004
      waited_for:
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      recent: {calls: 0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: undefined
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 24
      pending_count: 0
      calls: 24
      waiting_s: 0.012
      transferring_s: 0.014
      waited_for:
      - {rank: 1, count: 12, seconds: 0.012, longest_s: 0.004}
      - {rank: 0, count: 12, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 24
        waited_for:
        - {rank: 1, count: 12, seconds: 0.012, longest_s: 0.004}
        - {rank: 0, count: 12, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 12.08, waiting_s: 12.056, transferring_s: 0.0, calls: 24, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.016, step_pause_s: 0.512, longest_pause_s: 0.512, longest_pause_of_run_s: 0.512}
  stack: [stuck_rank_with_heartbeats +14, 'wrapper /site-packages/torch/distributed/c10d_logger.py:83', 'barrier /site-packages/torch/distributed/distributed_c10d.py:5349', 'barrier /site-packages/hora/torch/distributed/collectives.py:266',
    '_dispatch /site-packages/hora/torch/distributed/collectives.py:324']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 12.089
    waiting_s: 0.027
    transferring_s: 0.015
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 1
      pending_count: 0
      calls: 1
      waiting_s: 0.001
      transferring_s: 0.005
      waited_for:
      - {rank: 0, count: 1, seconds: 0.001, longest_s: 0.001}
      recent: {calls: 0}
    - key: 1/a25f8cc18dbfee56
      name: '1'
      desc: undefined
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 24
      pending_count: 0
      calls: 24
      waiting_s: 0.026
      transferring_s: 0.009
      waited_for:
      - {rank: 0, count: 12, seconds: 0.026, longest_s: 0.013}
      - {rank: 1, count: 12, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 24
        waited_for:
        - {rank: 0, count: 12, seconds: 0.026, longest_s: 0.013}
        - {rank: 1, count: 12, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 12.079, waiting_s: 0.026, transferring_s: 0.016, calls: 24, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.013, step_pause_s: 0.513, longest_pause_s: 0.513, longest_pause_of_run_s: 0.513}
  stack: [stuck_rank_with_heartbeats +13, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
