"""Processes that lock as they are told, of one version or the other, and what their answers mean."""
import re
from servers import ROOT, spawn

# Where the programs of each version are.
BIN = {}
# In an outcome: a later holder had a lower fencing token, or a peer has crashed.
LOWER, ENDED = "LOWER", "process has ended"


class Gone(Exception):
    pass


class Peer:
    """A process of one version: see peer.rs. `say` waits for its answer, `tell` does not."""

    def __init__(self, side, nodes):
        self.side, self.nodes = side, nodes
        self.process = spawn([f"{BIN[side]}/peer", side, nodes], stdin=-1, stdout=-1,
                             stderr=open(f"{ROOT}/peers.log", "a"), text=True, bufsize=1)
        if self.process.stdout.readline() != "ready\n":
            raise Gone(f"the {side} {ENDED} before it was ready")

    def tell(self, verb, **fields):
        words = [verb] + [f"{name}={value}" for name, value in fields.items()]
        try:
            self.process.stdin.write(" ".join(words) + "\n")
        except BrokenPipeError:
            raise Gone(f"the {self.side} {ENDED}") from None

    def hear(self):
        line = self.process.stdout.readline()
        if not line:
            raise Gone(f"the {self.side} {ENDED}")
        self.at, self.took, answer = line.rstrip("\n").split(" ", 2)
        self.at, self.took = int(self.at), int(self.took)
        return answer

    def say(self, verb, **fields):
        self.tell(verb, **fields)
        return self.hear()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def quit(self):
        self.process.stdin.close()
        self.process.wait(timeout=20)


def told(answer):
    """What of an answer is the same each time: `ok`, or the class of the error with a hint of its cause."""
    if answer.startswith("ok"):
        return "ok"
    why = re.search(r"fencing counter holds no usable number|unknown shape|too few|NOPERM|CROSSSLOT", answer)
    return answer.split(" ")[1] + (f" ({why[0]})" if why else "")


def number(answer):
    found = re.match(r"ok (\d+)", answer)
    return int(found[1]) if found else None


def grown(before, after):
    """How a later holder's token stands to an earlier one's."""
    if number(after) is None:
        return told(after)
    if number(before) is None:
        return f"first: {told(before)}"
    return "higher" if number(after) > number(before) else "same" if number(after) == number(before) else LOWER
