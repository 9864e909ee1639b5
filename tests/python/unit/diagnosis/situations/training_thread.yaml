- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 9.304
    waiting_s: 0.094
    transferring_s: 0.059
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 88
      waiting_s: 0.094
      transferring_s: 0.059
      waited_for:
      - {rank: 1, count: 46, seconds: 0.094, longest_s: 0.011}
      - {rank: 0, count: 42, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 87
        waited_for:
        - {rank: 1, count: 46, seconds: 0.094, longest_s: 0.011}
        - {rank: 0, count: 41, seconds: 0.0, longest_s: 0.0}
    main_thread:
      turns: 0
      recent: {elapsed_s: 9.002, waiting_s: 0.0, transferring_s: 0.0, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.049, step_pause_s: 0.0, longest_pause_s: 0.126, longest_pause_of_run_s: 0.126}
    recent: {elapsed_s: 8.989, waiting_s: 0.094, transferring_s: 0.045, calls: 87, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.025, step_pause_s: 0.0, longest_pause_s: 0.116, longest_pause_of_run_s: 0.116}
  stack: [training_thread +6, 'join /lib/python3.11/threading.py:1119', '_wait_for_tstate_lock /lib/python3.11/threading.py:1139']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 9.3
    waiting_s: 0.112
    transferring_s: 0.043
    groups:
    - key: process set 0/a25f8cc18dbfee56
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 2]
      calls_issued: 0
      pending_count: 0
      calls: 88
      waiting_s: 0.112
      transferring_s: 0.043
      waited_for:
      - {rank: 0, count: 42, seconds: 0.112, longest_s: 0.029}
      - {rank: 1, count: 46, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 87
        waited_for:
        - {rank: 0, count: 41, seconds: 0.083, longest_s: 0.011}
        - {rank: 1, count: 46, seconds: 0.0, longest_s: 0.0}
    main_thread:
      turns: 0
      recent: {elapsed_s: 9.014, waiting_s: 0.0, transferring_s: 0.0, calls: 9, earlier_calls: 0, earlier_s: 0.0, idle_s: 8.049, step_pause_s: 0.0, longest_pause_s: 0.13, longest_pause_of_run_s: 0.13}
    recent: {elapsed_s: 8.985, waiting_s: 0.083, transferring_s: 0.043, calls: 87, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.025, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [training_thread +6, 'join /lib/python3.11/threading.py:1119', '_wait_for_tstate_lock /lib/python3.11/threading.py:1139']
