- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 6.251
    waiting_s: 0.002
    transferring_s: 0.039
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 3
      waiting_s: 0.002
      transferring_s: 0.039
      waited_for:
      - {rank: 1, count: 1, seconds: 0.002, longest_s: 0.002}
      - {rank: 0, count: 2, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 2
        waited_for:
        - {rank: 1, count: 1, seconds: 0.002, longest_s: 0.002}
        - {rank: 0, count: 1, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 6.083, waiting_s: 0.002, transferring_s: 0.025, calls: 2, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.056, step_pause_s: 0.0, longest_pause_s: 0.015, longest_pause_of_run_s: 0.015}
  stack: [first_step +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 6.25
    waiting_s: 0.103
    transferring_s: 0.002
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 3
      waiting_s: 0.103
      transferring_s: 0.002
      waited_for:
      - {rank: 0, count: 2, seconds: 0.103, longest_s: 0.087}
      - {rank: 1, count: 1, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 2
        waited_for:
        - {rank: 0, count: 1, seconds: 0.017, longest_s: 0.017}
        - {rank: 1, count: 1, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 6.077, waiting_s: 0.017, transferring_s: 0.002, calls: 2, earlier_calls: 0, earlier_s: 0.0, idle_s: 6.057, step_pause_s: 0.0, longest_pause_s: 0.017, longest_pause_of_run_s: 0.017}
  stack: [first_step +4, steps +3]
