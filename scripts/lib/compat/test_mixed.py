"""Checks the verdicts of mixed.py on made-up outcomes and programs. Needs no server and no build."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

import commands
import mixed
import peers

Pair = tuple[str, str]
Outcomes = dict[Pair, str]

HIGHER = "higher, back: higher"
LOWER = "LOWER, back: higher"
UPGRADE = ("base", "head")


def in_every_pair(outcome: str) -> Outcomes:
    return dict.fromkeys(mixed.PAIRS, outcome)


def report(first: Outcomes, replays: Outcomes) -> str:
    """Return the output for one scene with these outcomes."""
    mixed.BREAKS.clear()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        mixed.compare("single/scene", dict(first), replays.__getitem__)
        mixed.conclude()
    return output.getvalue()


class Verdicts(unittest.TestCase):
    def assert_breaks(self, count: int, output: str) -> None:
        self.assertEqual(output.splitlines()[-1], f"mixed operation: {count} breaks", output)

    def install(self, name: str, script: str) -> None:
        """Use a shell script as the program `name` of both versions."""
        folder = self.enterContext(tempfile.TemporaryDirectory())
        program = Path(folder, name)
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o700)
        peers.BIN.update(base=folder, head=folder)

    def test_equal_outcomes_are_not_replayed(self) -> None:
        for outcome in (HIGHER, "same, ok"):
            self.assertEqual(
                report(in_every_pair(outcome), {}),
                f"ok single/scene: {outcome}\nmixed operation: 0 breaks\n",
            )

    def test_difference_that_repeats_is_break(self) -> None:
        outcomes = in_every_pair("contended") | {UPGRADE: "ok"}
        self.assert_breaks(1, report(outcomes, outcomes))

    def test_difference_that_does_not_repeat_is_printed(self) -> None:
        output = report(in_every_pair("in time") | {UPGRADE: "late"}, in_every_pair("in time"))
        self.assertIn("replayed single/scene: base-base: in time; base-head: late\n", output)
        self.assert_breaks(0, output)

    def test_single_fault_in_any_pair_is_break(self) -> None:
        for fault in (LOWER, "same, back: higher", "the head process has ended"):
            for pair in mixed.PAIRS:
                with self.subTest(fault=fault, pair=pair):
                    output = report(in_every_pair(HIGHER) | {pair: fault}, in_every_pair(HIGHER))
                    self.assertIn(f"BREAK single/scene: {'-'.join(pair)}: {fault}\n", output)
                    self.assert_breaks(1, output)

    def test_lower_token_in_every_replay_is_break(self) -> None:
        first = in_every_pair("timeout") | {mixed.PAIRS[0]: HIGHER}
        self.assert_breaks(1, report(first, in_every_pair(LOWER)))

    def test_lower_token_in_every_pair_is_break(self) -> None:
        self.assert_breaks(1, report(in_every_pair(LOWER), in_every_pair(LOWER)))

    def test_peer_that_crashes_in_every_pair_is_break(self) -> None:
        # The first peer causes a failed read, and the second a failed write.
        for script in ("echo ready; read request", "exec <&-; echo ready"):
            with self.subTest(script=script):
                self.install("peer", script)
                outcome = mixed.Library("unused")("held-is-refused", UPGRADE, "")
                self.assert_breaks(1, report(in_every_pair(outcome), in_every_pair(outcome)))

    def test_command_that_crashes_in_every_pair_is_break(self) -> None:
        for scene in ("excludes", "min-hold"):
            for script in ("exit 101", "kill -KILL $$"):
                with self.subTest(scene=scene, script=script):
                    self.install("redlatch", script)
                    outcome = commands.play(scene, UPGRADE, 0, "k")
                    self.assert_breaks(1, report(in_every_pair(outcome), in_every_pair(outcome)))


if __name__ == "__main__":
    # The pipes of the peers stay open until the process ends.
    unittest.main(warnings="ignore")
