#!/usr/bin/env python3
"""Compiles what was written against one version of redlatch against another: outside.py BASE HEAD WORK

BASE and HEAD are checkouts. WORK becomes a crate of its own that depends on HEAD and has BASE's examples, its README and
manual, and the examples of its documentation comments. BASE's tests are left out, because they use hidden items. Each error is
a line `BREAK`, and may hide further ones.
"""
import json, os, re, shutil, subprocess, sys, tomllib
from pathlib import Path

# tls-native-tls needs the system's OpenSSL to build, and model is not covered by the promise of compatibility.
LEFT_OUT = {"default", "model", "tls-native-tls"}
BREAKS = set()


def broken(line):
    if line not in BREAKS:
        print(f"BREAK {line}", flush=True)
    BREAKS.add(line)


def toml(value):
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{name} = {toml(part)}" for name, part in value.items()) + " }"
    return json.dumps(value)


def make(base, head, work):
    """Writes the crate; returns the features that it can be built with."""
    shutil.rmtree(work, ignore_errors=True)
    (work / "src").mkdir(parents=True)
    for part in ("examples", "docs"):
        shutil.copytree(base / part, work / part)
    for file in ("README.md", "rustfmt.toml"):
        shutil.copy(base / file, work)
    shutil.copy(head / "Cargo.lock", work)
    old, new = (tomllib.loads((path / "Cargo.toml").read_text()) for path in (base, head))
    for name in old["features"].keys() - new["features"].keys():
        broken(f"feature {name} is gone")
    names = sorted((old["features"].keys() & new["features"].keys()) - LEFT_OUT)
    # The examples may be packages of their own.
    members = {name: tomllib.loads((base / name / "Cargo.toml").read_text()) for name in old.get("workspace", {}).get("members", [])}
    uses = old.get("dev-dependencies", {})
    for member in members.values():
        uses = member.get("dev-dependencies", {}) | uses
    # Examples may use what the library itself does, also what it has for a feature only.
    for place in [old, *old.get("target", {}).values()]:
        for name, value in place.get("dependencies", {}).items():
            plain = {part: word for part, word in value.items() if part != "optional"} if isinstance(value, dict) else value
            uses.setdefault(name, plain)
    lines = ['[package]', 'name = "outside"', 'version = "0.1.0"', f'edition = "{old["package"]["edition"]}"', 'publish = false',
             '[workspace]', '[features]', *(f'{name} = ["redlatch/{name}"]' for name in names),
             '[dependencies]', f"redlatch = {{ path = {json.dumps(str(head.resolve()))} }}",
             *(f"{name} = {toml(value)}" for name, value in uses.items())]
    for folder, member in members.items():
        for example in member.get("example", []):
            lines += ["[[example]]", f'name = "{example["name"]}"', f'path = "{folder}/{example["path"]}"']
    (work / "Cargo.toml").write_text("\n".join(lines) + "\n")
    documents = [work / "README.md", *sorted((work / "docs").glob("*.md")), *comments(base / "src", work / "comments")]
    names_of = (f"\n#[doc = include_str!({json.dumps(str(path.resolve()))})]\npub struct D{n};" for n, path in enumerate(documents))
    (work / "src/lib.rs").write_text("//! Examples of the documentation of the base." + "".join(names_of) + "\n")
    return names


def comments(source, target):
    """The documentation comments of each file that have examples."""
    target.mkdir()
    for file in sorted(source.rglob("*.rs")):
        if "bin" in file.parts:
            continue
        lines = (line for line in file.read_text().splitlines() if re.match(r"\s*(//[/!]|#\[doc = )", line))
        text = "\n".join(re.sub(r"^\s*//[/!] ?", "", line) for line in lines)
        blocks = re.findall(r"^```[^\n]*\n.*?^```$", text, re.M | re.S)
        # An example with `#[doc = ..]` lines is assembled by a macro, and does not compile without it.
        blocks = [block for block in blocks if not re.search(r"\A```text|crate::|#\[doc = ", block)]
        if blocks:
            path = target / ("-".join(file.relative_to(source).parts) + ".md")
            path.write_text("\n\n".join(blocks) + "\n")
            yield path


def cargo(work, *args):
    runner = os.environ.get("COMPAT_RUN", "").split()
    return subprocess.run([*runner, "cargo", *args], cwd=work, capture_output=True, text=True)


def programs(work, features):
    done = cargo(work, "check", "--examples", "--keep-going", "--features", features, "--message-format=json")
    for line in done.stdout.splitlines():
        message = json.loads(line).get("message") if line.startswith("{") else None
        if message and message["level"] == "error" and message["spans"]:
            place = message["spans"][0]
            broken(f"compile: {message['message']} ({place['file_name']}:{place['line_start']})")
    if done.returncode and not BREAKS:
        broken(f"outside programs cannot be built: {done.stderr[-600:]!r}")


def documentation(work, features):
    done = cargo(work, "test", "--doc", "--features", features)
    report_examples(done)


def report_examples(done: subprocess.CompletedProcess[str]) -> None:
    """Reports each failed example in the output of `cargo test --doc`, however rustdoc names it."""
    for name in re.findall(r"^test (.*) \.\.\. FAILED$", done.stdout, re.M):
        title = re.escape(re.sub(r" - (compile|should panic).*$", "", name))
        section = re.search(rf"^---- {title} stdout ----\n(.*?)\n(?:----|failures:)", done.stdout, re.S | re.M)
        error = re.search(r"error(?:\[\w+\])?: .*|panicked at.*\n.*", section[1] if section else "")
        broken(f"documentation: {name}: {' '.join(error[0].split()) if error else '?'}")
    # The examples that rustdoc cannot merge into one program have a result of their own.
    tally = re.findall(r"test result: .*?(\d+) passed; (\d+) failed", done.stdout)
    passed, failed = (sum(int(result[column]) for result in tally) for column in (0, 1))
    if not tally or done.returncode and not failed:
        broken(f"documentation cannot be tested: {done.stderr[-600:]!r}")
    elif failed > sum(line.startswith("documentation: ") for line in BREAKS):
        broken(f"documentation: {failed} examples failed, and not all of their names were found")
    print(f"figure documentation: {passed} passed; {failed} failed", flush=True)


if __name__ == "__main__":
    base, head, work = map(Path, sys.argv[1:4])
    chosen = ",".join(make(base, head, work))
    programs(work, chosen)
    documentation(work, chosen)
    print(f"outside programs: {len(BREAKS)} breaks")
    sys.exit(1 if BREAKS else 0)
