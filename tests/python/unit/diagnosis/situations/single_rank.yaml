- state: ok
  report:
    rank: 0
    size: 1
    host: h1
    elapsed_s: 3.084
    waiting_s: 0.0
    transferring_s: 0.024
    groups:
    - key: process set 0/e220a8397b1dcdaf
      name: process set 0
      desc: ''
      process_set: 0
      ranks:
      - [0, 1]
      calls_issued: 0
      pending_count: 0
      calls: 2241
      waiting_s: 0.0
      transferring_s: 0.024
      waited_for:
      - {rank: 0, count: 2241, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 2240
        waited_for:
        - {rank: 0, count: 2240, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 3.054, waiting_s: 0.0, transferring_s: 0.024, calls: 2240, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.0, step_pause_s: 0.0, longest_pause_s: 0.01, longest_pause_of_run_s: 0.01}
  stack: [single_rank +4, steps +3]
