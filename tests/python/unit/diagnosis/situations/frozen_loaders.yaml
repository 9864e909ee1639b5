- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 22.487
    waiting_s: 0.057
    transferring_s: 0.043
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 26
      pending_count: 0
      calls: 26
      waiting_s: 0.057
      transferring_s: 0.043
      waited_for:
      - {rank: 1, count: 10, seconds: 0.057, longest_s: 0.015}
      - {rank: 0, count: 16, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 10, seconds: 0.057, longest_s: 0.015}
        - {rank: 0, count: 15, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 22.47, waiting_s: 0.057, transferring_s: 0.043, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 20.051, step_pause_s: 0.0, longest_pause_s: 0.235, longest_pause_of_run_s: 0.235}
  stack: [frozen_loaders +3, '__next__ /site-packages/torch/utils/data/dataloader.py:725', '_next_data /site-packages/torch/utils/data/dataloader.py:1505', '_get_data /site-packages/torch/utils/data/dataloader.py:1464',
    '_try_get_data /site-packages/torch/utils/data/dataloader.py:1291', 'get /lib/python3.11/multiprocessing/queues.py:113', 'poll /lib/python3.11/multiprocessing/connection.py:257', '_poll /lib/python3.11/multiprocessing/connection.py:440',
    'wait /lib/python3.11/multiprocessing/connection.py:947', 'select /lib/python3.11/selectors.py:415']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 22.487
    waiting_s: 0.132
    transferring_s: 0.038
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 26
      pending_count: 0
      calls: 26
      waiting_s: 0.132
      transferring_s: 0.039
      waited_for:
      - {rank: 0, count: 16, seconds: 0.132, longest_s: 0.035}
      - {rank: 1, count: 10, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 15, seconds: 0.127, longest_s: 0.035}
        - {rank: 1, count: 10, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 22.471, waiting_s: 0.127, transferring_s: 0.043, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 20.052, step_pause_s: 0.0, longest_pause_s: 0.232, longest_pause_of_run_s: 0.232}
  stack: [frozen_loaders +3, '__next__ /site-packages/torch/utils/data/dataloader.py:725', '_next_data /site-packages/torch/utils/data/dataloader.py:1505', '_get_data /site-packages/torch/utils/data/dataloader.py:1464',
    '_try_get_data /site-packages/torch/utils/data/dataloader.py:1291', 'get /lib/python3.11/multiprocessing/queues.py:113', 'poll /lib/python3.11/multiprocessing/connection.py:257', '_poll /lib/python3.11/multiprocessing/connection.py:440',
    'wait /lib/python3.11/multiprocessing/connection.py:947', 'select /lib/python3.11/selectors.py:415']
