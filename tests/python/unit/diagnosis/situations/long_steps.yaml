- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 46.198
    waiting_s: 0.037
    transferring_s: 0.011
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 4
      waiting_s: 0.037
      transferring_s: 0.011
      waited_for:
      - {rank: 1, count: 3, seconds: 0.037, longest_s: 0.034}
      - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 3
        waited_for:
        - {rank: 1, count: 2, seconds: 0.002, longest_s: 0.002}
        - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 36.085, waiting_s: 0.002, transferring_s: 0.011, calls: 3, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.071, step_pause_s: 10.011, longest_pause_s: 10.011, longest_pause_of_run_s: 10.011}
  stack: [long_steps +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 46.197
    waiting_s: 0.003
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
      calls: 4
      waiting_s: 0.003
      transferring_s: 0.025
      waited_for:
      - {rank: 0, count: 1, seconds: 0.003, longest_s: 0.003}
      - {rank: 1, count: 3, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 3
        waited_for:
        - {rank: 0, count: 1, seconds: 0.003, longest_s: 0.003}
        - {rank: 1, count: 2, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 36.08, waiting_s: 0.003, transferring_s: 0.001, calls: 3, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.072, step_pause_s: 10.004, longest_pause_s: 10.004, longest_pause_of_run_s: 10.004}
  stack: [long_steps +4, steps +3]
