"""What the commands of two versions do with the same locks: first that of `a`, then that of `b`."""
import json, os, subprocess, time
import peers
from peers import Gone
from servers import spawn

# In an outcome: a command crashed, hung or printed something unreadable.
FAILED = "FAILED"
PANIC_EXIT_CODE = 101


def checked(side: str, code: int) -> int:
    """Returns the exit code, unless it shows a panic or a fatal signal."""
    if code < 0 or code == PANIC_EXIT_CODE:
        raise Gone(f"the {side} command crashed with status {code}")
    return code


def command(side, port, *args, limit=20):
    done = subprocess.run([f"{peers.BIN[side]}/redlatch", *args], env=dict(os.environ, REDLATCH_NODES=f"redis://127.0.0.1:{port}"),
                          capture_output=True, text=True, timeout=limit, stdin=subprocess.DEVNULL)
    return checked(side, done.returncode), done.stdout, done.stderr


def started(side, port, *args):
    """A `redlatch run --json` in the background that has its lock."""
    env = dict(os.environ, REDLATCH_NODES=f"redis://127.0.0.1:{port}")
    child = spawn([f"{peers.BIN[side]}/redlatch", "run", "--json", *args], env=env, text=True,
                  stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    for line in child.stderr:
        if '"acquired"' in line:
            return child
    raise Gone(f"{side} run {args} got no lock")


def refused(a, b, port, key):
    holder = started(a, port, key, "--", "sleep", "1")
    code, _, err = command(b, port, "run", key, "--no-wait", "--", "true")
    named = f"-{holder.pid}" in err
    waited, _, _ = command(b, port, "run", key, "--wait", "8s", "--", "true")
    return f"no-wait {code}, names the holder: {named}, wait {waited}, holder ends with {checked(a, holder.wait())}"


def inspected(a, b, port, key):
    holder = started(a, port, key, "--", "sleep", "1")
    code, out, _ = command(b, port, "inspect", key, "--json")
    told = json.loads(out.splitlines()[0])
    named = str(told.get("held_by")).endswith(f"-{holder.pid}")
    checked(a, holder.wait())
    return f"{code}, held {told.get('held')}, held_by is host-pid: {named}, then {command(b, port, 'inspect', key)[0]}"


def broken(a, b, port, key):
    holder = started(a, port, key, "--ttl", "3s", "--", "sleep", "20")
    code, out, _ = command(b, port, "break", key, "--yes", "--json")
    outcome = json.loads(out.splitlines()[0]).get("outcome") if out else "nothing"
    return f"{code} {outcome}, holder ends with {checked(a, holder.wait(timeout=15))}"


def kept(a, b, port, key):
    one = command(a, port, "run", key, "--no-wait", "--min-hold", "1500ms", "--", "true")[0]
    two = command(b, port, "run", key, "--no-wait", "--", "true")[0]
    seen = command(b, port, "inspect", key)[0]
    freed = command(b, port, "break", key, "--yes", "--json")[0]
    time.sleep(1.6)
    return f"{one}, while kept {two}, inspect {seen}, break {freed}, later {command(b, port, 'run', key, '--no-wait', '--', 'true')[0]}"


def killed(a, b, port, key):
    holder = started(a, port, key, "--ttl", "1500ms", "--", "sleep", "2")
    holder.kill()
    begun = time.monotonic()
    code = command(b, port, "run", key, "--wait", "6s", "--", "true")[0]
    return f"{code}, {'in time' if time.monotonic() - begun < 3 else 'late'}"


def once(a, b, port, key):
    said = [command(side, port, "run", "--once", "2s", key, "--", "sh", "-c", "echo ran")[:2] for side in (a, b)]
    time.sleep(2.1)
    return f"{said}, later {command(b, port, 'run', '--once', '2s', key, '--', 'sh', '-c', 'echo ran')[:2]}"


ALL = {"excludes": refused, "inspect": inspected, "break": broken, "min-hold": kept, "killed": killed, "once": once}


def play(name, pair, port, key):
    try:
        return ALL[name](*pair, port, key)
    except (Gone, OSError, subprocess.TimeoutExpired, ValueError) as error:
        return f"{FAILED}: {type(error).__name__} {error}"
