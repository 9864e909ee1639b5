"""The engine, ``hora.codecs`` and ``horarun --compress`` offer the same codecs."""

import subprocess
import sys

import pytest
from hora import _core, codecs
from hora.config.env_vars import CODEC_NAMES

pytestmark = pytest.mark.torch_independent

ENGINE_CODECS = [name for name in _core.Codec.__members__ if name != "Uncompressed"]


@pytest.mark.parametrize("name", ENGINE_CODECS)
def test_class_selects_the_engine_codec_of_its_name(name):
    assert name in codecs.__all__
    terms = getattr(codecs, name)().terms
    assert _core.Codec(terms[0]).name == name
    assert 0 < _core.encoded_bytes(terms, 4096) < 4 * 4096


def test_compress_option_lists_the_codecs_of_the_engine():
    assert list(CODEC_NAMES) == [name.lower() for name in ENGINE_CODECS]


def test_released_codecs_keep_their_numbers():
    released = (codecs.BF16, codecs.FP16, codecs.Int8, codecs.Int4, codecs.OneBit, codecs.TopK)
    assert [codec().terms[0] for codec in released] == [1, 2, 3, 4, 5, 6]


def test_horarun_parses_the_compress_option_without_the_engine_or_pytorch():
    code = (
        "import sys; from hora.launch.cli import parse\n"
        "parse(['-np', '2', '--compress', 'int8', 'true'])\n"
        "sys.exit(' '.join({'hora._core', 'torch'} & set(sys.modules)) or 0)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
