- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 32.133
    waiting_s: 0.0
    transferring_s: 0.008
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
      waiting_s: 0.0
      transferring_s: 0.008
      waited_for:
      - {rank: 0, count: 4, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 3
        waited_for:
        - {rank: 0, count: 3, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 27.075, waiting_s: 0.0, transferring_s: 0.008, calls: 3, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.062, step_pause_s: 5.005, longest_pause_s: 5.005, longest_pause_of_run_s: 5.005}
  stack: [frozen_after_long_steps +4, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 32.132
    waiting_s: 0.011
    transferring_s: 0.0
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
      waiting_s: 0.011
      transferring_s: 0.0
      waited_for:
      - {rank: 0, count: 4, seconds: 0.011, longest_s: 0.004}
      recent:
        calls: 3
        waited_for:
        - {rank: 0, count: 3, seconds: 0.007, longest_s: 0.004}
    recent: {elapsed_s: 27.075, waiting_s: 0.007, transferring_s: 0.0, calls: 3, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.063, step_pause_s: 5.005, longest_pause_s: 5.005, longest_pause_of_run_s: 5.005}
  stack: [frozen_after_long_steps +4, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
