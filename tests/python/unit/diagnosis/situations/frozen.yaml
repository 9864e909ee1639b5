- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 16.227
    waiting_s: 0.018
    transferring_s: 0.019
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 10
      waiting_s: 0.018
      transferring_s: 0.019
      waited_for:
      - {rank: 1, count: 4, seconds: 0.018, longest_s: 0.009}
      - {rank: 0, count: 6, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 9
        waited_for:
        - {rank: 1, count: 3, seconds: 0.01, longest_s: 0.004}
        - {rank: 0, count: 6, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 16.058, waiting_s: 0.01, transferring_s: 0.019, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 15.12, step_pause_s: 0.0, longest_pause_s: 0.108, longest_pause_of_run_s: 0.108}
  stack: [frozen +4, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 16.227
    waiting_s: 0.013
    transferring_s: 0.018
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 10
      waiting_s: 0.013
      transferring_s: 0.018
      waited_for:
      - {rank: 0, count: 6, seconds: 0.013, longest_s: 0.004}
      - {rank: 1, count: 4, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 9
        waited_for:
        - {rank: 0, count: 6, seconds: 0.013, longest_s: 0.004}
        - {rank: 1, count: 3, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 16.054, waiting_s: 0.013, transferring_s: 0.01, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 15.118, step_pause_s: 0.0, longest_pause_s: 0.108, longest_pause_of_run_s: 0.108}
  stack: [frozen +4, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']
