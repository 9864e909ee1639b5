"""Every reader of text files accepts what editors, shells and spreadsheets write."""

from __future__ import annotations

import pytest
from hora._internal.text_decoding import decode
from hora.cli.bench import plot as bench_plot
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.hosts import read_hosts
from hora.membership.secret_file import read_secret

pytestmark = pytest.mark.torch_independent

LOG = (
    "sample,phase,seconds,bytes,gigabytes_per_second,relative_speed,"
    "fusion_threshold_bytes,chunk_bytes,small_allreduce_bytes,urgent_bytes\n"
    "1,start,0.1,1000,2.0000,1.2500,1024,512,0,64\n"
)
ENCODERS = {
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: b"\xff\xfe" + text.replace("\n", "\r\n").encode("utf-16-le"),
    "big endian": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "UTF-16 without mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "Windows-1252": lambda text: text.encode("cp1252"),
    "old Mac": lambda text: text.replace("\n", "\r").encode(),
    "two files in one": lambda text: ("\ufeff" + text + "\ufeff").encode(),
}


@pytest.fixture(params=ENCODERS)
def save(request, tmp_path):
    """A function that saves text in one of the encodings and returns the path."""

    def save(text):
        path = tmp_path / "file"
        path.write_bytes(ENCODERS[request.param](text))
        path.chmod(0o600)
        return path

    return save


def test_hostfile_in_any_encoding(save, monkeypatch):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    hosts = read_hosts(None, str(save("n1 slots=2 # für uns\n\nn2:3\n")))
    assert [(host.name, host.slots) for host in hosts] == [("n1", 2), ("n2", 3)]


def test_config_file_in_any_encoding(save):
    path = save("# für uns\nnp: 3\nenv: [A=ü]\n")
    spec = parse(["--config-file", str(path), "true"])
    assert (spec.size, spec.settings) == (3, {"A": "ü"})


def test_secret_file_in_any_encoding(save, tmp_path):
    plain = tmp_path / "plain"
    plain.write_text("0f" * 32)
    plain.chmod(0o600)
    assert read_secret(save("0f" * 32 + "\n")) == read_secret(plain)


def test_autotuner_log_in_any_encoding(save):
    (sample,) = bench_plot.read_log(save(LOG))
    assert (sample.relative_speed, sample.parameters) == (1.25, (1024, 512, 0, 64))


@pytest.mark.parametrize(
    "text",
    [
        LOG.replace(",", ";").replace(".", ","),
        LOG.replace(",", "\t"),
        "Autotuner of Monday,,,,,,,,,\n\n" + LOG.replace("\n", ",,\n"),
        '"' + LOG.replace(",", '","').replace("\n", '"\n"').removesuffix('"'),
        "," + LOG.rstrip().replace("\n", "\n0,"),
    ],
    ids=["semicolons and decimal commas", "tabs", "title and wider sheet", "quotes", "index"],
)
def test_a_log_that_a_spreadsheet_saved(tmp_path, text):
    (tmp_path / "log.csv").write_text(text)
    (sample,) = bench_plot.read_log(tmp_path / "log.csv")
    assert (sample.relative_speed, sample.parameters) == (1.25, (1024, 512, 0, 64))


def log_with(tmp_path, seconds, size):
    header = LOG.splitlines()[0].replace(",", ";")
    row = f"1;settled;{seconds};1000;1;1;{size};512;0;64"
    (tmp_path / "log.csv").write_bytes(f"{header}\n{row}\n".encode())
    return tmp_path / "log.csv"


@pytest.mark.parametrize(
    ("seconds", "size"),
    [
        ("0.012", "262,144"), ("0,012", "262.144"), ("0,012", "262\u202f144"), ("0.012", "262'144"),
        ("0.012", "2,62,144"), ("0.012", "262,144.00"), ("0,012", "262144,000"),
        ("1,000.5", "262,144"), ("0,012", "2,62144E+05"),
    ],
)  # fmt: skip
def test_one_thousands_separator_is_not_a_decimal_mark(tmp_path, seconds, size):
    assert bench_plot.read_log(log_with(tmp_path, seconds, size))[0].parameters[0] == 262144


@pytest.mark.parametrize(
    ("seconds", "size"), [("0.012", "262.144"), ("0,012", "4,096"), ("0.1", "26,21")]
)
def test_ambiguous_number_is_rejected(tmp_path, seconds, size):
    with pytest.raises(bench_plot.NotALogError, match=r"log\.csv:2: invalid number"):
        bench_plot.read_log(log_with(tmp_path, seconds, size))


def test_log_with_thousands_separators(tmp_path):
    (tmp_path / "log.csv").write_text(LOG.replace(",", ";").replace(";1024;", ";1.048.576;"))
    (sample,) = bench_plot.read_log(tmp_path / "log.csv")
    assert sample.parameters[0] == 1048576


@pytest.mark.parametrize(
    "text",
    [
        "n1 slots=2,,\nn2:3;;\n",
        '"n1 slots=2"\n"n2:3"\n',
        "n1,slots=2\nn2;slots=3\n",
        "n1:2, n2:3",
        "Host,Slots\nn1,2\nn2,3\n",
        "name;rack;SLOTS\nn1;a;2\nn2;b;3\n",
        "host\tslots\nn1\t2\nn2\t3\n",
        "Nr,Rack,Host,Slots\n1,a,n1,2\n2,b,n2,3\n",
        'Host,Memory GB,Slots\nn1,"1,024",2\nn2,"1,024",3\n',
        'Host,"Memory\n(GB)",Slots,Notes\nn1,64,2,"rack #3, top"\n\nn2,64,3,"rack #4, top"\n',
        "ID,Address,Slots\n1,n1,2\n2,n2,3\n",
        "Name,Node,Slots\nAlice,n1,2\nBob,n2,3\n",
        "Node,Address,Slots\nn1,Berlin,2\nn2,Rome,3\n",
        "Slots;GB;Rechner\n2;1,5;n1\n3;1,5;n2\n",
        "Rack\tSlots\tGB\tHost\n\t2\t64\tn1\n\t3\t64\tn2\n",
        "Host,Slots\nn1,2\nn2,3\nTotal,5\n",
        "Rack,Host,Slots\na,n1,2\nSubtotal:,,2\nb,n2,3\n,,5\n",
    ],
)
def test_a_host_file_that_a_spreadsheet_saved(tmp_path, monkeypatch, text):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    (tmp_path / "hosts").write_text(text)
    hosts = read_hosts(None, str(tmp_path / "hosts"))
    assert [(host.name, host.slots) for host in hosts] == [("n1", 2), ("n2", 3)]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Host,Slots\nn1,2\nn2,\n", ":3: 'n2 slots=' is not a host with its number of slots"),
        ("Host,Slots\nn1,2\nTotal,5\n", ":3: 'Total 5' looks like a sum, .* have 2 slots"),
        ("Host,GB,Slots\nn1,1,024,8\n", ":2: 4 cells, but the heading has 3: .* needs quotes"),
        ("Owner,Rechner,Slots\nalice,n1,2\n", ":1: cannot identify the columns of hosts"),
        ("Host,Slots,Slots\nn1,2,3\n", ":1: cannot identify the columns of hosts and slots"),
        ('Host,Slots,Note\nn1,2,"new\nn2,3,old\n', ":4: .* a quote may be missing"),
    ],
)
def test_ambiguous_host_sheet_is_rejected(tmp_path, text, cause):
    (tmp_path / "hosts").write_text(text)
    with pytest.raises(UsageError, match=f"hosts{cause}"):
        read_hosts(None, str(tmp_path / "hosts"))


@pytest.mark.parametrize("text", ['"{}",', "# our secret\n{}", "Secret\n\n{}\n", "key={}"])
def test_secret_is_found_in_surrounding_text(tmp_path, text):
    found = []
    for number, content in enumerate((text.format("0f" * 32), "0F" * 32)):
        path = tmp_path / str(number)
        path.write_text(content)
        path.chmod(0o600)
        found.append(read_secret(path))
    assert found[0] == found[1]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("NP: 3", 3),
        ("Num-Proc: 3", 3),
        ("np: 3\nstart-timeout: ''\nAUTOTUNE:\n  ENABLED: true\nstall-check:\n  enabled: true", 3),
        ("Our settings\nnp: 3", r":2: not YAML: .*; if a line above is a title, put # before it"),
        ("env:\n\t- A=b", r":2: not YAML: .*; put spaces in place of tabs"),
    ],
)
def test_a_configuration_file_typed_by_hand(tmp_path, text, found):
    (tmp_path / "file").write_text(text)
    argv = ["--config-file", str(tmp_path / "file"), "true"]
    if isinstance(found, int):
        assert parse(argv).size == found
    else:
        with pytest.raises(UsageError, match=found):
            parse(argv)


@pytest.mark.parametrize("encoding", ["cp850", "cp437", "mac-roman", "koi8-r", "shift-jis", "gbk"])
def test_comments_in_any_encoding(tmp_path, monkeypatch, encoding):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    comment = {"shift-jis": "計算機", "gbk": "计算机", "koi8-r": "наши машины"}.get(
        encoding, "für üäö"
    )
    path = tmp_path / "file"
    path.write_bytes(f"# {comment}\nn1 slots=2 # {comment}\nn2:3\n".encode(encoding))
    hosts = read_hosts(None, str(path))
    assert [(host.name, host.slots) for host in hosts] == [("n1", 2), ("n2", 3)]
    path.write_bytes(f"# {comment}\nnp: 3\n".encode(encoding))
    assert parse(["--config-file", str(path), "true"]).size == 3


def test_values_in_an_unknown_encoding_are_rejected(tmp_path):
    path = tmp_path / "file"
    path.write_bytes("für uns\nn1:2\n".encode("cp850"))
    with pytest.raises(UsageError, match=r":1: .* a comment must begin with #"):
        read_hosts(None, str(path))
    path.write_bytes("np: 2\nenv: [A=ü]\n".encode("cp850"))
    with pytest.raises(UsageError, match=r":2: .* unknown encoding: save the file as UTF-8"):
        parse(["--config-file", str(path), "true"])
    path.write_bytes(f"# für uns\n{'0f' * 32}\n".encode("cp850"))
    path.chmod(0o600)
    with pytest.raises(UsageError, match="is not 64 hexadecimal digits"):
        read_secret(path)


@pytest.mark.parametrize("data", [b"\x7fELF\x02\x01\x00\x00\x00", b"\xff\xfea", b"\x81\xff"])
def test_binary_data_is_rejected(data):
    with pytest.raises(ValueError, match="not a text file"):
        decode(data)


@pytest.mark.parametrize(
    ("line", "slots"),
    [
        ("n1 slots=4 max_slots=8", 4),
        ("n1 max-slots=8 slots=4", 4),
        ("n1 SLOTS=4", 4),
        ("n1 Slots = 4", 4),
        ("n1:2 binding=user:0,1", 2),
        ("n1 : 2", 2),
        ("n1\tslots=3", 3),
        ("n1", 1),
    ],
)
def test_lines_of_other_launchers_host_files(tmp_path, monkeypatch, line, slots):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    (tmp_path / "hosts").write_text(line)
    (host,) = read_hosts(None, str(tmp_path / "hosts"))
    assert (host.name, host.slots) == ("n1", slots)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2001:db8::1 slots=2", ":1: .* an IPv6 address needs brackets"),
        ("2001:db8::1", ":1: .* an IPv6 address needs brackets"),
        ("n1 4", ":1: .* if 4 is its number of slots, write n1 slots=4"),
        ("n1;4", ":1: .* if 4 is its number of slots, write n1 slots=4"),
        ("node[01-04] slots=2", r":1: .* write each host by its own name"),
        ("node[01-04]", r":1: .* write each host by its own name"),
        ("\nHosts\nn1 slots=2", ":2: 'Hosts' looks like a title"),
        ("Hostname,Slots\nn1:2", ":1: 'Hostname,Slots' looks like a title"),
        ("Our cluster\nn1:2", ":1: 'Our cluster' is not the name .* must begin with #"),
        ("n1,n2,n3", ":1: .* write each host on a line of its own"),
        ("http://n1:8080", ":1: .* without a protocol"),
        ("Hosts:\nn1:2", ":1: 'Hosts:' looks like a title"),
        ("n1 slot=4", ":1: .* slot= is unknown. The settings are slots="),
        ("n1:2 slots=4", ":1: .* is not a host with its number of slots"),
    ],
)
def test_a_line_that_cannot_be_read_names_the_cause(tmp_path, text, cause):
    (tmp_path / "hosts").write_text(text)
    with pytest.raises(UsageError, match=f"hosts{cause}"):
        read_hosts(None, str(tmp_path / "hosts"))
