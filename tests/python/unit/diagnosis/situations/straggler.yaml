- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 10.195
    waiting_s: 7.982
    transferring_s: 0.09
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
      - {name: loss, kind: allreduce, call: 0, age_s: 0.171, waiter: main, waited_s: 0.168, has_started: false, peer: null, tag: null}
      calls: 40
      waiting_s: 7.815
      transferring_s: 0.091
      waited_for:
      - {rank: 1, count: 39, seconds: 7.815, longest_s: 0.207}
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 39
        waited_for:
        - {rank: 1, count: 39, seconds: 7.815, longest_s: 0.207}
    recent: {elapsed_s: 10.091, waiting_s: 7.982, transferring_s: 0.076, calls: 39, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.225, step_pause_s: 0.0, longest_pause_s: 0.258, longest_pause_of_run_s: 0.258}
  stack: [straggler +4, steps +4, 'dispatch /site-packages/hora/arrays.py:68', 'allreduce /site-packages/hora/arrays.py:117', 'run /site-packages/hora/core/numpy_ops.py:39']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 10.196
    waiting_s: 0.024
    transferring_s: 0.051
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 40
      waiting_s: 0.024
      transferring_s: 0.051
      waited_for:
      - {rank: 0, count: 1, seconds: 0.024, longest_s: 0.024}
      - {rank: 1, count: 39, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 39
        waited_for:
        - {rank: 1, count: 39, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 10.089, waiting_s: 0.0, transferring_s: 0.051, calls: 39, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.226, step_pause_s: 0.0, longest_pause_s: 0.26, longest_pause_of_run_s: 0.26}
  stack: [straggler +4, steps +3]
