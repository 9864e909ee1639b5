- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 13.307
    waiting_s: 0.126
    transferring_s: 0.008
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 12
      pending_count: 0
      calls: 12
      waiting_s: 0.126
      transferring_s: 0.009
      waited_for:
      - {rank: 1, count: 9, seconds: 0.126, longest_s: 0.022}
      - {rank: 0, count: 3, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 11
        waited_for:
        - {rank: 1, count: 9, seconds: 0.126, longest_s: 0.022}
        - {rank: 0, count: 2, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 13.293, waiting_s: 0.126, transferring_s: 0.008, calls: 11, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.962, step_pause_s: 2.27, longest_pause_s: 2.27, longest_pause_of_run_s: 2.27}
  stack: [slow_loaders +3, '__next__ /site-packages/torch/utils/data/dataloader.py:725', '_next_data /site-packages/torch/utils/data/dataloader.py:1505', '_get_data /site-packages/torch/utils/data/dataloader.py:1464',
    '_try_get_data /site-packages/torch/utils/data/dataloader.py:1291', 'get /lib/python3.11/multiprocessing/queues.py:113', 'poll /lib/python3.11/multiprocessing/connection.py:257', '_poll /lib/python3.11/multiprocessing/connection.py:440',
    'wait /lib/python3.11/multiprocessing/connection.py:947', 'select /lib/python3.11/selectors.py:415']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 13.308
    waiting_s: 0.016
    transferring_s: 0.057
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 12
      pending_count: 0
      calls: 12
      waiting_s: 0.016
      transferring_s: 0.057
      waited_for:
      - {rank: 0, count: 3, seconds: 0.016, longest_s: 0.015}
      - {rank: 1, count: 9, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 11
        waited_for:
        - {rank: 0, count: 2, seconds: 0.015, longest_s: 0.015}
        - {rank: 1, count: 9, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 13.293, waiting_s: 0.015, transferring_s: 0.058, calls: 11, earlier_calls: 0, earlier_s: 0.0, idle_s: 0.961, step_pause_s: 2.27, longest_pause_s: 2.27, longest_pause_of_run_s: 2.27}
  stack: [slow_loaders +3, '__next__ /site-packages/torch/utils/data/dataloader.py:725', '_next_data /site-packages/torch/utils/data/dataloader.py:1505', '_get_data /site-packages/torch/utils/data/dataloader.py:1464',
    '_try_get_data /site-packages/torch/utils/data/dataloader.py:1291', 'get /lib/python3.11/multiprocessing/queues.py:113', 'poll /lib/python3.11/multiprocessing/connection.py:257', '_poll /lib/python3.11/multiprocessing/connection.py:440',
    'wait /lib/python3.11/multiprocessing/connection.py:947', 'select /lib/python3.11/selectors.py:415']
