#!/usr/bin/env python3
"""Lets processes of two versions of redlatch use the same servers at the same time, as in a rolling upgrade.

mixed.py BASE_DIR HEAD_DIR [--times N] [--only WORD]

Each directory holds `peer` (peer.rs built against that version) and `redlatch` (its command). Each scene is played by the
pairs base-base, base-head, head-base and head-head. What differs from base-base is what users of the base would notice: in
the end it is one line `BREAK` for each cause. A difference is printed as `replayed`, and counts only if the replay differs too.
A fencing token that does not increase and a process that crashes are always breaks, whether in one play or in all.
"""
import argparse, os, re, statistics, sys, tempfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
import commands, peers, scenes
from peers import Gone, Peer, told
from servers import ROOT, cluster, server

Pair = tuple[str, str]
PAIRS = [("base", "base"), ("base", "head"), ("head", "base"), ("head", "head")]
BREAKS = {}


def broken(name, cause, words):
    """Notes a break. Those of one cause are one line in the end; on a cluster, the same words may have another cause."""
    hint = re.search(r"fencing counter holds no usable number|unknown shape|NOPERM|CROSSSLOT", words)
    cause = (hint[0], name.startswith("cluster/")) if hint else cause
    BREAKS.setdefault(cause, []).append((name, words))


def conclude():
    for found in BREAKS.values():
        names = [name for name, _ in found]
        more = f" (and {len(names) - 1} more: {', '.join(names[1:5])}{', ..' if len(names) > 5 else ''})" if names[1:] else ""
        print(f"BREAK {names[0]}{more}: {found[0][1][:400]}", flush=True)
    print(f"mixed operation: {len(BREAKS)} breaks", flush=True)


def describe(plays: Iterable[tuple[Pair, str]]) -> str:
    return "; ".join(f"{'-'.join(pair)}: {outcome}" for pair, outcome in plays)


def is_fault(outcome: str, expected: str) -> bool:
    """Whether a fencing token did not increase or a process failed. Load does not explain that, so no replay cancels it."""
    repeats_token = "same" in outcome and "same" not in expected
    return repeats_token or any(words in outcome for words in (peers.LOWER, peers.ENDED, commands.FAILED))


def compare(name: str, outcomes: dict[Pair, str], again: Callable[[Pair], str]) -> None:
    """Has each pair that did not do as base-base play `again`, alone: so many at once keep a small machine busy."""
    plays = list(outcomes.items())
    for pair in PAIRS[1:]:
        if outcomes[pair] != outcomes[PAIRS[0]]:
            both = (PAIRS[0], pair)
            print(f"replayed {name}: {describe((each, outcomes[each]) for each in both)}", flush=True)
            replays = {each: again(each) for each in both}
            plays += replays.items()
            outcomes |= replays
    expected = outcomes[PAIRS[0]]
    faults = [(pair, outcome) for pair, outcome in plays if is_fault(outcome, expected)]
    # Nobody minds if a later version hears what the base did not.
    differ = [(pair, outcome) for pair, outcome in outcomes.items() if outcome not in (expected, "heard")]
    if faults:
        broken(name, f"fault in {name.split('/')[-1]}", describe(faults))
    elif differ:
        broken(name, name.split("/")[-1], describe([(PAIRS[0], expected), *differ]))
    else:
        print(f"ok {name}: {expected}", flush=True)


def play(stages):
    """Every scene by every pair, at once since most of them wait. A stage is the names of its scenes, and what plays one."""
    def all_of(name, pair):
        scenes_of, play_one = stages[name]
        return {scene: play_one(scene, pair, "") for scene in scenes_of}
    with ThreadPoolExecutor(len(stages) * len(PAIRS)) as pool:
        running = {(name, pair): pool.submit(all_of, name, pair) for name in stages for pair in PAIRS}
    for name, (scenes_of, play_one) in stages.items():
        for scene in scenes_of:
            outcomes = {pair: running[name, pair].result()[scene] for pair in PAIRS}
            compare(f"{name}/{scene}", outcomes, lambda pair: play_one(scene, pair, ":again"))


class Library:
    """Plays a scene with a process of each side of the pair, which live on for the next."""

    def __init__(self, nodes):
        self.nodes, self.processes = nodes, {}

    def __call__(self, name, pair, end):
        both = self.processes.pop(pair, None) or [Peer(side, self.nodes) for side in pair]
        try:
            outcome = scenes.ALL[name](*both, f"{name}:{'-'.join(pair)}{end}")
        except Gone as error:
            return str(error)
        self.processes[pair] = both
        return outcome

    def quit(self):
        for peer in sum(self.processes.values(), []):
            peer.quit()


def accepted(nodes):
    """Settings, URLs and keys that the base took, and the head must take as well."""
    said = {side: dict(word.rsplit("=", 1) for word in Peer(side, nodes).say("accepts")[3:].split(" ")) for side in ("base", "head")}
    for name, outcome in said["base"].items():
        if outcome not in ("config", said["head"][name]):
            broken(f"accepts/{name}", name, f"base: {outcome}; head: {said['head'][name]}")
    print(f"figure accepts: {len(said['base'])} settings, URLs and keys tried", flush=True)


def places(url):
    """Both versions must lock in the same place for the same URL."""
    forms = {f"same-place-for-url{form}": form for form in ("/0", "/3", "/?protocol=resp3", "/3?db=3")}

    def scene_of(name, pair, end):
        try:
            a, b = (Peer(side, url + forms[name]) for side in pair)
        except Gone:
            return "refused by one"
        key = f"{name}:{'-'.join(pair)}{end}"
        outcome = f"{told(a.say('take', id='g', key=key))}, then {told(b.say('take', id='g', key=key))}"
        for peer in (a, b):
            peer.say("drop", id="g")
            peer.quit()
        return outcome
    return forms, scene_of


def contend(site, nodes, kind, times):
    """Two processes of each version contend for one key, with a witness that sees every hold, until it has gone `times` times
    from each version to itself and to the other."""
    home, name = tempfile.mkdtemp(dir=ROOT), f"{site}/contended/{kind}"
    contenders = [Peer(side, nodes) for side in ("base", "head", "base", "head")]
    for n, peer in enumerate(contenders):
        how = {"owner": f"worker-{n}"} if kind == "chosen-owners" else {}
        peer.tell("contend", key=f"contended-{kind}", dir=home, times=times, rest=2, within=120000, wait=15000, **how)
    answers = [peer.hear() for peer in contenders]
    for peer in contenders:
        peer.quit()
    log = open(f"{home}/log").read().splitlines() if os.path.exists(f"{home}/log") else []
    wrong = [line for line in log if not line.startswith("hold ")]
    took = {"->".join(pair): [] for pair in PAIRS}
    for line in log:
        if line.startswith("hold ") and not line.startswith("hold -"):
            _, step, micros = line.split(" ")
            took[step].append(int(micros) / 1000)
    figures = (f"{step} {len(t)} (p50 {statistics.median(t):.1f} ms, worst {max(t):.0f} ms)" for step, t in took.items() if t)
    print(f"figure {name} {', '.join(figures)}", flush=True)
    failed = [f"{peer.side}: {answer[:200]}" for peer, answer in zip(contenders, answers) if "failed={}" not in answer]
    counts = {step: len(t) for step, t in took.items()}
    if wrong or failed or min(counts.values()) < times:
        broken(name, name, f"{len(wrong)} violations {wrong[:3]}, hand-overs {counts}; {'; '.join(failed)}")
    else:
        print(f"ok {name}: no violation in {sum(counts.values())} hand-overs", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("base"), parser.add_argument("head")
    parser.add_argument("--times", type=int, default=300)
    parser.add_argument("--only", default="")
    options = parser.parse_args()
    peers.BIN |= {"base": options.base, "head": options.head}
    wanted = lambda names: [name for name in names if options.only in name]
    url = lambda port: f"redis://127.0.0.1:{port}"
    single = server()
    sites = {"single": url(single), "quorum": ",".join(url(server()) for _ in range(3)), "cluster": f"cluster:{url(cluster())}"}
    libraries = {site: Library(nodes) for site, nodes in sites.items()}
    stages = {site: (wanted(scenes.ALL), library) for site, library in libraries.items()}
    stages["command"] = wanted(commands.ALL), lambda name, pair, end: commands.play(name, pair, single, f"{name}:{'-'.join(pair)}{end}")
    if wanted(["accepts"]):
        accepted(sites["single"])
        stages["urls"] = places(sites["single"])
    play(stages)
    for library in libraries.values():
        library.quit()
    for site, nodes in sites.items():
        for kind in wanted(["random-owners", "chosen-owners"]):
            contend(site, nodes, kind, options.times)
    conclude()
    sys.exit(1 if BREAKS else 0)


if __name__ == "__main__":
    main()
