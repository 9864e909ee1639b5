- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 45.86
    waiting_s: 0.086
    transferring_s: 0.054
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 93
      waiting_s: 0.086
      transferring_s: 0.054
      waited_for:
      - {rank: 1, count: 43, seconds: 0.086, longest_s: 0.008}
      - {rank: 0, count: 50, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 30
        waited_for:
        - {rank: 1, count: 15, seconds: 0.025, longest_s: 0.007}
        - {rank: 0, count: 15, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 30.568, waiting_s: 0.025, transferring_s: 0.013, calls: 30, earlier_calls: 62, earlier_s: 14.978, idle_s: 0.509, step_pause_s: 1.008, longest_pause_s: 1.008, longest_pause_of_run_s: 1.008}
  stack: [all_ranks_slow_down +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 45.852
    waiting_s: 0.09
    transferring_s: 0.047
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 93
      waiting_s: 0.09
      transferring_s: 0.047
      waited_for:
      - {rank: 0, count: 50, seconds: 0.09, longest_s: 0.023}
      - {rank: 1, count: 43, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 30
        waited_for:
        - {rank: 0, count: 15, seconds: 0.009, longest_s: 0.003}
        - {rank: 1, count: 15, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 30.568, waiting_s: 0.009, transferring_s: 0.013, calls: 30, earlier_calls: 62, earlier_s: 14.975, idle_s: 0.509, step_pause_s: 1.008, longest_pause_s: 1.008, longest_pause_of_run_s: 1.008}
  stack: [all_ranks_slow_down +4, steps +3]
