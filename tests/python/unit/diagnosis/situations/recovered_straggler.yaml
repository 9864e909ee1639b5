- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 53.153
    waiting_s: 16.121
    transferring_s: 0.142
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 183
      waiting_s: 16.121
      transferring_s: 0.143
      waited_for:
      - {rank: 1, count: 97, seconds: 16.121, longest_s: 0.805}
      - {rank: 0, count: 86, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 158
        waited_for:
        - {rank: 1, count: 75, seconds: 0.129, longest_s: 0.01}
        - {rank: 0, count: 83, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 32.018, waiting_s: 0.129, transferring_s: 0.106, calls: 158, earlier_calls: 24, earlier_s: 20.062, idle_s: 0.036, step_pause_s: 0.0, longest_pause_s: 0.21, longest_pause_of_run_s: 1.005}
  stack: [recovered_straggler +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 53.155
    waiting_s: 0.144
    transferring_s: 0.092
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 183
      waiting_s: 0.144
      transferring_s: 0.092
      waited_for:
      - {rank: 0, count: 86, seconds: 0.144, longest_s: 0.009}
      - {rank: 1, count: 97, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 158
        waited_for:
        - {rank: 0, count: 83, seconds: 0.125, longest_s: 0.008}
        - {rank: 1, count: 75, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 32.022, waiting_s: 0.125, transferring_s: 0.073, calls: 158, earlier_calls: 24, earlier_s: 20.061, idle_s: 0.04, step_pause_s: 0.0, longest_pause_s: 0.21, longest_pause_of_run_s: 1.005}
  stack: [recovered_straggler +4, steps +3]
