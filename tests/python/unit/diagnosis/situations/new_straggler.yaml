- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 78.158
    waiting_s: 55.449
    transferring_s: 0.053
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 112
      waiting_s: 55.449
      transferring_s: 0.059
      waited_for:
      - {rank: 1, count: 30, seconds: 38.989, longest_s: 1.301}
      - {rank: 2, count: 82, seconds: 16.46, longest_s: 0.206}
      recent:
        calls: 75
        waited_for:
        - {rank: 2, count: 75, seconds: 15.059, longest_s: 0.206}
    recent: {elapsed_s: 30.225, waiting_s: 15.059, transferring_s: 0.037, calls: 75, earlier_calls: 36, earlier_s: 46.351, idle_s: 0.038, step_pause_s: 0.426, longest_pause_s: 0.426, longest_pause_of_run_s: 1.505}
  stack: [new_straggler +4, steps +3]
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 78.156
    waiting_s: 16.477
    transferring_s: 0.042
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 112
      waiting_s: 16.477
      transferring_s: 0.046
      waited_for:
      - {rank: 2, count: 82, seconds: 16.477, longest_s: 0.209}
      - {rank: 1, count: 30, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 75
        waited_for:
        - {rank: 2, count: 75, seconds: 15.076, longest_s: 0.209}
    recent: {elapsed_s: 30.226, waiting_s: 15.076, transferring_s: 0.022, calls: 75, earlier_calls: 36, earlier_s: 46.351, idle_s: 0.039, step_pause_s: 0.426, longest_pause_s: 0.426, longest_pause_of_run_s: 1.505}
  stack: [new_straggler +4, steps +3]
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 78.153
    waiting_s: 38.98
    transferring_s: 0.066
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 112
      waiting_s: 38.98
      transferring_s: 0.068
      waited_for:
      - {rank: 1, count: 30, seconds: 38.98, longest_s: 1.302}
      - {rank: 2, count: 82, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 75
        waited_for:
        - {rank: 2, count: 75, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 30.225, waiting_s: 0.0, transferring_s: 0.054, calls: 75, earlier_calls: 36, earlier_s: 46.351, idle_s: 0.038, step_pause_s: 0.426, longest_pause_s: 0.426, longest_pause_of_run_s: 1.505}
  stack: [new_straggler +4, steps +3]
