"""The fake ssh. Its arguments are the path of its log, hora's version, and the arguments of ssh.

Like sshd, it starts with a minimal environment and passes the command to a shell as one string.
"""

import json
import os
import subprocess
import sys

log_path, version, *argv = sys.argv[1:]
with open(log_path, "a") as log:
    print(json.dumps(argv), file=log)
after = argv.index("--")
host = argv[after + 1]
command = " ".join(argv[after + 2 :])
errors = {
    "refused": "ssh: connect to host refused port 22: Connection refused",
    "denied": "me@denied: Permission denied (publickey).",
    "keyless": "Warning: Identity file k not accessible: No such file or directory.\n"
    "me@keyless: Permission denied (publickey).",
    "unknown": "ssh: Could not resolve hostname unknown: Name or service not known",
    "changed": "Host key verification failed.",
}
if host == "late":  # its name resolves at the second attempt, and its sshd is up at the third
    with open(log_path) as log:
        attempts = sum("late" in json.loads(line) for line in log)
    host = {1: "unknown", 2: "refused"}.get(attempts, host)
if host in errors:
    sys.exit(print(errors[host], file=sys.stderr) or 255)
if host == "hangs":  # sshd hangs, and ssh gives up after its ConnectTimeout
    import time

    (limit,) = [arg[15:] for arg in argv if arg.startswith("ConnectTimeout=")]
    time.sleep(int(limit))
    print("Connection timed out during banner exchange", file=sys.stderr)
    sys.exit(255)
if host == "dozes":  # the login shell hangs
    os.execvp("sleep", ["sleep", "1000"])
hello = {"kind": "hello", "hora": version, "python": "python", "address": "127.0.0.1"}
if host == "old":
    print(json.dumps(hello | {"hora": "0.0.1"}), flush=True)
    sys.stdin.read()
if host == "garbles":
    print(json.dumps(hello), flush=True)
    print('{"kind": Killed', flush=True)
    sys.stdin.read()
if host == "nonsense":
    print(json.dumps(hello), flush=True)
    print('{"kind": "output", "slot": 77, "fd": "x", "data": 3}', flush=True)
    sys.stdin.read()
if host == "noisy":
    print("\033[32mWelcome!\n{}\n" * 10_000, end="\033[0m", flush=True)
if host == "halfway":
    print(json.dumps(hello), flush=True)
    sys.stdin.readline()
    print("Connection to halfway closed by remote host.", file=sys.stderr)
    sys.exit(255)
# Every name refers to this machine, so each agent gets a fake identity, except on "again".
ours = 'from hora.launch.remote import agent; agent.host_identity = lambda: "{}"; agent.main()'
if host != "again":
    usual = "from hora.launch.remote.agent import main; main()"
    command = command.replace(usual, ours.format(host))
bare = {
    "HOME": os.environ["HOME"],
    "PATH": "/usr/bin:/bin",
    "SSH_CONNECTION": "127.0.0.1 1 127.0.0.1 22",
}
sys.exit(subprocess.call(["sh", "-c", command], env=bare))
