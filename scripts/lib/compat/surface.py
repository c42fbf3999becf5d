#!/usr/bin/env python3
"""Tries what one version's command offered on another's: surface.py BASE_BINARY HEAD_BINARY

Options, variables, subcommands and defaults by their help; exit codes, streams and JSON fields by running both against a
server of their own. One line `BREAK` for what the base did and the head does not; `text` for words that people read.
"""
import json, os, re, subprocess, sys, time
from servers import ROOT, bound, port_of, server, spawn

BREAKS = []


def broken(line):
    BREAKS.append(line)
    print(f"BREAK command/{line}", flush=True)


def run(binary, args, nodes, env={}, limit=30):
    """Exit code, standard output, standard error, seconds."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("REDLATCH")}
    if nodes:
        environment["REDLATCH_NODES"] = nodes
    # What the command itself calls is of the same version.
    environment["PATH"] = f"{os.path.dirname(os.path.abspath(binary))}:{environment['PATH']}"
    begun = time.monotonic()
    done = subprocess.run([binary, *args], env=environment | env, capture_output=True, text=True, timeout=limit,
                          stdin=subprocess.DEVNULL)
    # As a shell tells it: whether the signal itself or the code says so.
    code = 128 - done.returncode if done.returncode < 0 else done.returncode
    return code, done.stdout, done.stderr, time.monotonic() - begun


def offered(binary):
    """Options, variables and subcommands, each with where it stands and its default."""
    found = {}
    def look(path):
        text = run(binary, [*path, "--help"], "")[1]
        place = " ".join(path) or "-"
        # clap indents an option by 2 or 6 spaces. A line with more is a description, which can start with an option's name.
        for block in re.split(r"\n(?= {2,6}-{1,2}\w)", text):
            names = re.match(r"\s+(?:(-\w)(?:, |\n|$| ))?(--[\w-]+)?", block)
            default = re.search(r"\[default: ([^\]]*)\]", re.sub(r"\s+", " ", block))
            for name in filter(None, names.groups() if names else ()):
                found[f"{place} {name}"] = default and default[1]
            for name in re.findall(r"\[env:\s+(\w+)", block):
                found[f"variable {name}"] = None
        commands = re.search(r"\nCommands:\n(.*?)(\n\n\S|$)", text, re.S)
        for name in re.findall(r"^  (\w[\w-]*)", commands[1] if commands else "", re.M):
            if name != "help":
                found[f"subcommand {name}"] = None
                look([*path, name])
    look([])
    return found


def knows(binary, name):
    """Whether an option that the help does not show is there all the same."""
    place, option = name.rsplit(" ", 1)
    return option.startswith("-") and "unexpected argument" not in run(binary, [*place.replace("-", "").split(), option], "")[2]


def kind(value):
    if isinstance(value, dict):
        return {name: kind(part) for name, part in value.items()}
    if isinstance(value, list):
        return [kind(part) for part in value[:1]]
    return {bool: "bool", int: "number", float: "number", str: "text", type(None): "null"}[type(value)]


def lacks(base, head, path=""):
    """Names of fields that are gone or of another kind. What is null may be anything."""
    if isinstance(base, dict) and isinstance(head, dict):
        return [gone for name in base for gone in
                ([f"{path}{name} is gone"] if name not in head else lacks(base[name], head[name], f"{path}{name}."))]
    if isinstance(base, list) and isinstance(head, list):
        return lacks(base[0], head[0], path) if base and head else []
    return [] if base == head or "null" in (base, head) else [f"{path[:-1]} is {head}, was {base}"]


def lines(text):
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def plain(text, key):
    text = text.replace(key, "KEY")
    text = re.sub(r"127\.0\.0\.1:\d+", "HOST", text)
    return re.sub(r"[\w.-]+-\d{2,}", "HOLDER", re.sub(r"\d+(\.\d+)?\s?(ms|µs|s)\b", "TIME", re.sub(r"\d{12,}", "TOKEN", text))).strip()


def trials(url, socket, down):
    """Name, whether somebody holds the lock meanwhile, arguments (%K stands for a fresh one), variables."""
    sh = lambda code: ["--", "sh", "-c", code]
    yield "version", False, ["--version"], {}
    yield "ping", False, ["ping"], {}
    yield "ping-json", False, ["ping", "--json"], {}
    yield "ping-nodes-option", False, ["--nodes", url, "ping"], {"REDLATCH_NODES": ""}
    yield "ping-nodes-after", False, ["ping", "--nodes", url], {"REDLATCH_NODES": ""}
    yield "ping-two-of-three-down", False, ["ping", "--json", "--nodes", f"{url},{down[0]},{down[1]}"], {}
    yield "ping-down", False, ["ping", "--nodes", down[0]], {}
    yield "no-nodes", False, ["ping"], {"REDLATCH_NODES": ""}
    yield "bad-url", False, ["ping", "--nodes", "http://x"], {}
    yield "unknown-option", False, ["run", "%K", "--nonsense", "--", "true"], {}
    yield "no-command", False, ["run", "%K"], {}
    yield "inspect-free", False, ["inspect", "%K"], {}
    yield "inspect-free-json", False, ["inspect", "%K", "--json"], {}
    yield "inspect-held", True, ["inspect", "%K"], {}
    yield "inspect-held-json", True, ["inspect", "%K", "--json"], {}
    yield "break-free", False, ["break", "%K", "--yes"], {}
    yield "break-free-json", False, ["break", "%K", "--yes", "--json"], {}
    yield "break-held", True, ["break", "%K", "-y"], {}
    yield "break-held-json", True, ["break", "%K", "--yes", "--json"], {}
    yield "break-without-terminal", True, ["break", "%K"], {}
    yield "doctor", False, ["doctor"], {}
    yield "doctor-json", False, ["doctor", "--json"], {}
    yield "doctor-same-server-json", False, ["doctor", "--json", "--nodes", f"{url},{socket}"], {}
    yield "run", False, ["run", "%K", *sh("echo out; echo err >&2")], {}
    yield "run-json", False, ["run", "--json", "%K", *sh("true")], {}
    yield "run-exit-code", False, ["run", "%K", *sh("exit 7")], {}
    yield "run-killed", False, ["run", "%K", *sh("kill -9 $$")], {}
    yield "run-terminated", False, ["run", "%K", *sh("kill -TERM $$")], {}
    yield "run-not-found", False, ["run", "%K", "--", "no-such-command"], {}
    yield "run-not-executable", False, ["run", "%K", "--", "/etc/passwd"], {}
    yield "run-options-after-key", False, ["run", "%K", "--no-wait", "-q", "--ttl", "1m", "--grace", "10s", *sh("true")], {}
    yield "run-times", False, ["run", "%K", "--ttl", "1m 30s", "--wait", "2min", "--min-hold", "1ms", *sh("true")], {}
    yield "run-no-wait-held", True, ["run", "%K", "--no-wait", *sh("true")], {}
    yield "run-no-wait-held-json", True, ["run", "%K", "--no-wait", "--json", *sh("true")], {}
    yield "run-wait-held-json", True, ["run", "%K", "--wait", "300ms", "--json", *sh("true")], {}
    yield "run-quiet-held", True, ["run", "%K", "--no-wait", "-q", *sh("true")], {}
    yield "run-no-wait-down-json", False, ["run", "%K", "--nodes", down[0], "--no-wait", "--json", *sh("true")], {}
    yield "run-down", False, ["run", "%K", "--nodes", down[0], *sh("true")], {}
    yield "run-variables", False, ["run", "%K", *sh('test "$REDLATCH_KEY" = %K && test "$REDLATCH_FENCING_TOKEN" -gt 1 && echo both')], {}
    yield "run-inside-run", False, ["run", "%K", *sh("redlatch run %K-inner -- echo inner")], {}
    yield "run-key-prefix", False, ["--key-prefix", "p:", "run", "%K", *sh("redlatch --key-prefix= --nodes " + url + " inspect p:%K")], {}
    yield "run-key-prefix-variable", False, ["run", "%K", *sh("true")], {"REDLATCH_KEY_PREFIX": "p:"}
    yield "run-settings", False, ["--node-timeout", "1s", "--restart-quarantine", "1s", "run", "--ttl", "1s", "%K", *sh("true")], {}
    yield "run-leftovers-json", False, ["run", "--json", "%K", *sh("sleep 30 & true")], {}
    yield "run-dashes-in-command", False, ["run", "%K", "--", "echo", "--json", "--", "-q"], {}
    yield "run-loses-its-lock-json", False, ["run", "--json", "--ttl", "1200ms", "%K",
                                            *sh(f"redlatch --nodes {url} break %K --yes >/dev/null; sleep 20")], {}
    yield "list-json", True, ["list", "%K*", "--json"], {}
    yield "list", True, ["list", "%K*"], {}
    yield "leader-json", False, ["leader", "%K", "--json"], {}
    yield "lead-json", False, ["lead", "--json", "--ttl", "3s", "%K", *sh("exit 5")], {}
    yield "run-once-json", False, ["run", "--json", "--once", "1m", "%K", *sh("true")], {}
    yield "run-once-fails", False, ["run", "--once", "1m", "%K", *sh("exit 3")], {}
    yield "run-permits", False, ["run", "--permits", "2", "%K", *sh('test "${REDLATCH_KEY%#*}" = %K && echo one of both')], {}
    yield "run-like-flock", True, ["run", "-n", "-E", "9", "%K", "true"], {}
    yield "run-like-timeout", True, ["run", "-w", "0.3", "%K", "true"], {}
    yield "run-without-dashes", False, ["run", "%K", "echo", "-n", "x"], {}
    yield "run-pass-nodes", False, ["run", "--pass-nodes", "%K", *sh("redlatch run %K-inner echo inner")], {}
    yield "completions", False, ["completions", "bash"], {}
    yield "run-max-hold-json", False, ["run", "--json", "--max-hold", "300ms", "%K", "--", "sleep", "20"], {}
    yield "run-holder", False, ["run", "--holder", "pod-7", "%K", "--", "sh", "-c", "redlatch inspect %K --json | grep -q pod-7"], {}
    yield "run-hide-nodes", False, ["run", "--hide-nodes", "%K", "--", "sh", "-c", 'test -z "$REDLATCH_NODES"'], {}


def compare(name, base, head):
    (code, out, err, took, key), (new_code, new_out, new_err, new_took, new_key) = base, head
    if code != new_code:
        broken(f"{name}: exit code {new_code}, was {code}: {plain(new_err, new_key)[:160]!r}")
        return  # the rest follows from it
    for stream, old, new in (("stdout", out, new_out), ("stderr", err, new_err)):
        before, now = lines(old), lines(new)
        if before:
            events = {line.get("event"): line for line in now}
            for n, line in enumerate(before):
                twin = events.get(line.get("event")) if "event" in line else now[n] if n < len(now) else None
                what = f"event {line['event']}" if "event" in line else "line"
                wrong = ["is gone"] if twin is None else lacks(kind(line), kind(twin))
                # Words that programs decide by.
                words = ("event", "outcome", "reason", "severity", "check", "held")
                wrong += [f"{word} is {twin[word]}, was {line[word]}" for word in words
                          if twin and word in line and word in twin and twin[word] != line[word] and type(line[word]) == type(twin[word])]
                for each in wrong:
                    broken(f"{name}: {stream}, {what} ({json.dumps(line)[:150]}): {each}")
        elif plain(old, key) != plain(new, new_key):
            # What a command of the user's says must stay as it is; what redlatch says is for people.
            if bool(old.strip()) != bool(new.strip()) and stream == "stdout":
                broken(f"{name}: stdout {plain(new, new_key)[:160]!r}, was {plain(old, key)[:160]!r}")
            else:
                print(f"text {name}: {stream} {plain(new, new_key)[:200]!r}, was {plain(old, key)[:200]!r}", flush=True)
    if max(took, new_took) > 3 * min(took, new_took) + 1:
        print(f"text {name}: took {new_took:.1f} s, was {took:.1f} s", flush=True)


def main(base, head):
    old, new = offered(base), offered(head)
    for name, default in old.items():
        if name not in new and not knows(head, name):
            broken(f"{name} is gone")
        elif default != new.get(name, default):
            print(f"text default of {name}: {new[name]}, was {default}")
    print(f"figure command/offered: {len(old)} options, variables and subcommands of the base looked for")
    url, socket = f"redis://127.0.0.1:{server('--unixsocket', f'{ROOT}/socket')}", f"redis+unix://{ROOT}/socket"
    silent = [bound(), bound()]
    down = [f"redis://127.0.0.1:{port_of(held)}" for held in silent]
    count = 0
    for name, is_held, args, env in trials(url, socket, down):
        results = []
        for side, binary in (("a", base), ("b", head)):
            # One for each, so that neither finds what the other has left.
            key, holder = f"k-{name}-{side}", None
            if is_held:
                holder = spawn([binary, "run", "-q", key, "--", "sleep", "30"], env=dict(os.environ, REDLATCH_NODES=url),
                                     stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
                while run(binary, ["inspect", key], url)[0] != 0:
                    time.sleep(0.05)
            try:
                results.append((*run(binary, [arg.replace("%K", key) for arg in args], url, env), key))
            except subprocess.TimeoutExpired:
                results.append((-1, "", "it took more than 30 s", 30, key))
            if holder:
                holder.terminate()
                holder.wait()
        compare(name, *results)
        count += 1
    print(f"command: {count} trials, {len(BREAKS)} breaks")
    return 1 if BREAKS else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:3]))
