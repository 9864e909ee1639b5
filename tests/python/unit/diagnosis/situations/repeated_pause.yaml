- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 22.169
    waiting_s: 0.028
    transferring_s: 0.014
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 21
      waiting_s: 0.028
      transferring_s: 0.014
      waited_for:
      - {rank: 1, count: 13, seconds: 0.028, longest_s: 0.006}
      - {rank: 0, count: 8, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 20
        waited_for:
        - {rank: 1, count: 13, seconds: 0.028, longest_s: 0.006}
        - {rank: 0, count: 7, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 21.912, waiting_s: 0.028, transferring_s: 0.014, calls: 20, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.05, step_pause_s: 0.0, longest_pause_s: 12.006, longest_pause_of_run_s: 12.006}
  stack: [repeated_pause +6, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 22.169
    waiting_s: 0.028
    transferring_s: 0.013
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 21
      waiting_s: 0.028
      transferring_s: 0.013
      waited_for:
      - {rank: 0, count: 8, seconds: 0.028, longest_s: 0.011}
      - {rank: 1, count: 13, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 20
        waited_for:
        - {rank: 0, count: 7, seconds: 0.021, longest_s: 0.011}
        - {rank: 1, count: 13, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 21.91, waiting_s: 0.021, transferring_s: 0.013, calls: 20, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.046, step_pause_s: 0.0, longest_pause_s: 12.006, longest_pause_of_run_s: 12.006}
  stack: [repeated_pause +6, steps +3]
