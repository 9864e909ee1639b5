"""Records converted ``BatchNorm`` layers that keep their class. Run it with release 0.12.0:

    cd tests/python && python -m release_0_12.batch_norm

``test_stored_batch_norm.py`` checks that later versions load the file. Do not regenerate it with a
later version.
"""

from pathlib import Path

import hora.torch as hvd
import torch
from release_0_11.batch_norm import trained_model

DATA_FILE = Path(__file__).with_name("batch_norm.pickle")

if __name__ == "__main__":
    hvd.init()
    torch.save(trained_model(hvd.convert_sync_batchnorm), DATA_FILE)
