- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 87.162
    waiting_s: 51.07
    transferring_s: 0.008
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
      - {name: loss, kind: allreduce, call: 0, age_s: 3.047, waiter: main, waited_s: 3.04, has_started: false, peer: null, tag: null}
      calls: 8
      waiting_s: 48.03
      transferring_s: 0.011
      waited_for:
      - {rank: 1, count: 8, seconds: 48.03, longest_s: 6.033}
      recent:
        calls: 7
        waited_for:
        - {rank: 1, count: 7, seconds: 41.997, longest_s: 6.001}
    recent: {elapsed_s: 77.055, waiting_s: 45.038, transferring_s: 0.008, calls: 7, earlier_calls: 0, earlier_s: 0.0, idle_s: 7.045, step_pause_s: 10.005, longest_pause_s: 10.005, longest_pause_of_run_s: 10.005}
  stack: [straggler_in_long_steps +4, steps +4, 'dispatch /site-packages/hora/arrays.py:68', 'allreduce /site-packages/hora/arrays.py:117', 'run /site-packages/hora/core/numpy_ops.py:39']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 87.157
    waiting_s: 0.0
    transferring_s: 0.025
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 8
      waiting_s: 0.0
      transferring_s: 0.025
      waited_for:
      - {rank: 1, count: 8, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 7
        waited_for:
        - {rank: 1, count: 7, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 77.054, waiting_s: 0.0, transferring_s: 0.004, calls: 7, earlier_calls: 0, earlier_s: 0.0, idle_s: 7.047, step_pause_s: 10.002, longest_pause_s: 10.002, longest_pause_of_run_s: 10.002}
  stack: [straggler_in_long_steps +4, steps +3]
