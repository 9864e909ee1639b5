- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 45.37
    waiting_s: 0.22
    transferring_s: 0.176
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 223
      waiting_s: 0.22
      transferring_s: 0.176
      waited_for:
      - {rank: 1, count: 118, seconds: 0.22, longest_s: 0.014}
      - {rank: 0, count: 105, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 152
        waited_for:
        - {rank: 1, count: 78, seconds: 0.139, longest_s: 0.008}
        - {rank: 0, count: 74, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 30.843, waiting_s: 0.139, transferring_s: 0.107, calls: 152, earlier_calls: 70, earlier_s: 14.236, idle_s: 0.048, step_pause_s: 0.0, longest_pause_s: 0.209, longest_pause_of_run_s: 0.218}
  stack: [healthy +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 45.363
    waiting_s: 0.225
    transferring_s: 0.134
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 223
      waiting_s: 0.225
      transferring_s: 0.134
      waited_for:
      - {rank: 0, count: 105, seconds: 0.225, longest_s: 0.034}
      - {rank: 1, count: 118, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 152
        waited_for:
        - {rank: 0, count: 74, seconds: 0.111, longest_s: 0.006}
        - {rank: 1, count: 78, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 30.844, waiting_s: 0.111, transferring_s: 0.081, calls: 152, earlier_calls: 70, earlier_s: 14.23, idle_s: 0.049, step_pause_s: 0.0, longest_pause_s: 0.209, longest_pause_of_run_s: 0.218}
  stack: [healthy +4, steps +3]
