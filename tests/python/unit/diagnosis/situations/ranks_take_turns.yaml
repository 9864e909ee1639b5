- state: ok
  report:
    rank: 0
    size: 3
    host: h1
    elapsed_s: 15.186
    waiting_s: 8.001
    transferring_s: 0.024
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 26
      waiting_s: 8.001
      transferring_s: 0.024
      waited_for:
      - {rank: 2, count: 8, seconds: 4.005, longest_s: 0.502}
      - {rank: 1, count: 9, seconds: 3.996, longest_s: 0.502}
      - {rank: 0, count: 9, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 2, count: 8, seconds: 4.005, longest_s: 0.502}
        - {rank: 1, count: 8, seconds: 3.993, longest_s: 0.502}
        - {rank: 0, count: 9, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 15.073, waiting_s: 7.997, transferring_s: 0.024, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.037, step_pause_s: 0.604, longest_pause_s: 0.604, longest_pause_of_run_s: 0.604}
  stack: [ranks_take_turns +5, steps +3]
- state: ok
  report:
    rank: 1
    size: 3
    host: h1
    elapsed_s: 15.183
    waiting_s: 8.504
    transferring_s: 0.016
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 26
      waiting_s: 8.504
      transferring_s: 0.017
      waited_for:
      - {rank: 0, count: 9, seconds: 4.5, longest_s: 0.501}
      - {rank: 2, count: 8, seconds: 4.004, longest_s: 0.503}
      - {rank: 1, count: 9, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 9, seconds: 4.5, longest_s: 0.501}
        - {rank: 2, count: 8, seconds: 4.004, longest_s: 0.503}
        - {rank: 1, count: 8, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 15.072, waiting_s: 8.504, transferring_s: 0.013, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.037, step_pause_s: 0.604, longest_pause_s: 0.604, longest_pause_of_run_s: 0.604}
  stack: [ranks_take_turns +5, steps +3]
- state: ok
  report:
    rank: 2
    size: 3
    host: h1
    elapsed_s: 15.182
    waiting_s: 8.519
    transferring_s: 0.008
    groups:
    - key: process set 0/3ad80b784ea35a00
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 3]
      calls_issued: 0
      pending_count: 0
      calls: 26
      waiting_s: 8.519
      transferring_s: 0.008
      waited_for:
      - {rank: 0, count: 9, seconds: 4.506, longest_s: 0.503}
      - {rank: 1, count: 9, seconds: 4.013, longest_s: 0.502}
      - {rank: 2, count: 8, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 9, seconds: 4.506, longest_s: 0.503}
        - {rank: 1, count: 8, seconds: 4.003, longest_s: 0.502}
        - {rank: 2, count: 8, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 15.073, waiting_s: 8.509, transferring_s: 0.008, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.035, step_pause_s: 0.604, longest_pause_s: 0.604, longest_pause_of_run_s: 0.604}
  stack: [ranks_take_turns +5, steps +3]
