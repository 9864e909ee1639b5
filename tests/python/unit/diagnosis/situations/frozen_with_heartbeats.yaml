- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 9.372
    waiting_s: 0.064
    transferring_s: 0.061
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 55
      waiting_s: 0.064
      transferring_s: 0.068
      waited_for:
      - {rank: 1, count: 31, seconds: 0.064, longest_s: 0.007}
      - {rank: 0, count: 24, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 54
        waited_for:
        - {rank: 1, count: 31, seconds: 0.064, longest_s: 0.007}
        - {rank: 0, count: 23, seconds: 0.0, longest_s: 0.0}
    main_thread:
      turns: 5
      recent: {elapsed_s: 9.095, waiting_s: 0.0, transferring_s: 0.0, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.132, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
    recent: {elapsed_s: 9.095, waiting_s: 0.064, transferring_s: 0.061, calls: 54, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.142, step_pause_s: 0.0, longest_pause_s: 0.212, longest_pause_of_run_s: 0.212}
  stack: [frozen_with_heartbeats +6, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 9.383
    waiting_s: 0.091
    transferring_s: 0.02
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 55
      waiting_s: 0.091
      transferring_s: 0.036
      waited_for:
      - {rank: 0, count: 24, seconds: 0.091, longest_s: 0.015}
      - {rank: 1, count: 31, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 54
        waited_for:
        - {rank: 0, count: 23, seconds: 0.086, longest_s: 0.015}
        - {rank: 1, count: 31, seconds: 0.0, longest_s: 0.0}
    main_thread:
      turns: 5
      recent: {elapsed_s: 9.1, waiting_s: 0.0, transferring_s: 0.0, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.132, step_pause_s: 0.0, longest_pause_s: 0.116, longest_pause_of_run_s: 0.116}
    recent: {elapsed_s: 9.095, waiting_s: 0.086, transferring_s: 0.021, calls: 54, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.142, step_pause_s: 0.0, longest_pause_s: 0.212, longest_pause_of_run_s: 0.212}
  stack: [frozen_with_heartbeats +6, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
