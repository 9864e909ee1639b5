- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 9.137
    waiting_s: 8.061
    transferring_s: 0.0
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
      - {name: join.noname, kind: join, call: 0, age_s: 8.051, waiter: main, waited_s: 8.044, has_started: false, peer: null, tag: null}
      calls: 88
      waiting_s: 0.017
      transferring_s: 0.0
      waited_for:
      - {rank: 1, count: 80, seconds: 0.017, longest_s: 0.013}
      - {rank: 0, count: 8, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 87
        waited_for:
        - {rank: 1, count: 79, seconds: 0.004, longest_s: 0.004}
        - {rank: 0, count: 8, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 8.956, waiting_s: 8.047, transferring_s: 0.0, calls: 87, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.028, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [rank_in_join +7, 'join /site-packages/hora/torch/operations/barriers.py:47', 'wait /site-packages/hora/core/ops.py:75']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 9.135
    waiting_s: 0.0
    transferring_s: 0.115
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 88
      waiting_s: 0.0
      transferring_s: 0.115
      waited_for:
      - {rank: 0, count: 8, seconds: 0.0, longest_s: 0.0}
      - {rank: 1, count: 80, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 87
        waited_for:
        - {rank: 0, count: 8, seconds: 0.0, longest_s: 0.0}
        - {rank: 1, count: 79, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 8.955, waiting_s: 0.0, transferring_s: 0.107, calls: 87, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.028, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [rank_in_join +8, steps +3]
