- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 7.129
    waiting_s: 6.046
    transferring_s: 0.009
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
      - {name: loss, kind: allreduce, call: 0, age_s: 6.05, waiter: main, waited_s: 6.044, has_started: false, peer: null, tag: null}
      calls: 10
      waiting_s: 0.003
      transferring_s: 0.01
      waited_for:
      - {rank: 1, count: 4, seconds: 0.003, longest_s: 0.002}
      - {rank: 0, count: 6, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 9
        waited_for:
        - {rank: 1, count: 4, seconds: 0.003, longest_s: 0.002}
        - {rank: 0, count: 5, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 6.968, waiting_s: 6.046, transferring_s: 0.009, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.045, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [stopped_rank +6, steps +4, 'dispatch /site-packages/hora/arrays.py:68', 'allreduce /site-packages/hora/arrays.py:117', 'run /site-packages/hora/core/numpy_ops.py:39']
- state: stopped
  report: null
  stack: []
