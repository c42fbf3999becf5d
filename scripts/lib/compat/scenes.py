"""What two processes do with the same locks: `a` first, and then `b`.

Each scene returns words that are the same whenever it is played with two processes of the older version.
"""
import re, statistics, time
from peers import Peer, grown, number, told


def refused(a, b, key, **how):
    a.say("take", id="g", key=key, **how)
    found = told(b.say("take", id="g", key=key))
    a.say("release", id="g")
    return found


def after(a, b, key, end, how=None, then=None):
    """b takes what a has held, and a takes it back."""
    one = a.say("take", id="g", key=key, ttl=600 if end == "forget" else 10000, **(how or {}))
    a.say(end, id="g")
    if end == "forget":
        time.sleep(0.7)  # longer than its TTL
    two = b.say("take", id="h", key=key, wait=3000, **(then or {}))
    b.say("release", id="h") if two.startswith("ok") else None
    three = a.say("take", id="g", key=key, wait=3000, **(how or {}))
    a.say("release", id="g") if three.startswith("ok") else None
    return f"{grown(one, two)}, back: {grown(two, three)}"


def killed(a, b, key, **how):
    """The holder is killed while b waits: b has it when the TTL is over."""
    victim = Peer(a.side, a.nodes)
    one = victim.say("take", id="g", key=key, ttl=1500, renew=1, **how)
    b.tell("take", id="h", key=key, wait=6000)
    time.sleep(0.5)
    victim.kill()
    two = b.hear()
    b.say("release", id="h") if two.startswith("ok") else None
    return f"{grown(one, two)}, {'in time' if b.took < 3_500_000 else f'after {b.took // 1000} ms'}"


def renewed(a, b, key, **how):
    one = a.say("take", id="g", key=key, ttl=800, renew=1, **how)
    found = told(b.say("take", id="h", key=key, wait=2000))
    valid = a.say("valid", id="g")
    return f"{told(one)}, {found}, {valid}, {told(a.say('release', id='g'))}"


def joined(a, b, key):
    """b shares a's lock by the same owner token."""
    one = a.say("take", id="g", key=key, owner="worker-7", ttl=10000)
    two = b.say("join", id="h", key=key, owner="worker-7", ttl=20000, wait=1000)
    if not two.startswith("ok"):
        a.say("release", id="g")
        return told(two)
    extended = told(a.say("extend", id="g", ttl=10000)), told(b.say("extend", id="h", ttl=10000))
    ended = told(b.say("release", id="h"))
    return f"{grown(one, two)}, extends {extended}, release {ended}, then {told(a.say('extend', id='g', ttl=10000))}"


def joined_again(a, b, key):
    """A worker of the same name comes back as the other version."""
    one = a.say("join", id="g", key=key, owner="worker-7")
    a.say("forget", id="g")
    two = b.say("join", id="h", key=key, owner="worker-7", wait=1000)
    return f"{grown(one, two)}, {told(b.say('release', id='h')) if two.startswith('ok') else '-'}"


def ticket(a, b, key, form, **how):
    one = a.say("take", id="g", key=key, ttl=10000, **how)
    wire = a.say("ticket", id="g", **{"as": form})[3:]
    two = b.say("adopt", id="h", ticket=wire, **{"as": form})
    if number(two) is None:
        return two[3:] if two.startswith("ok") else told(two)
    rest = [told(b.say("extend", id="h", ttl=10000))]
    wire = b.say("ticket", id="h", **{"as": form})[3:]
    three = a.say("adopt", id="g", ticket=wire, **{"as": form})
    rest += [grown(two, three)]
    if number(three) is not None:
        rest += [told(a.say("release", id="g")), told(b.say("take", id="h", key=key))]
        b.say("release", id="h")
    return f"{grown(one, two)}, {', '.join(rest)}"


def kept(a, b, key, **how):
    one = a.say("take", id="g", key=key, min_hold=1200, **how)
    a.say("release", id="g")
    found = told(b.say("take", id="h", key=key))
    held = re.search("held=(\\w+)", b.say("inspect", key=key))
    time.sleep(1.3)
    two = b.say("take", id="h", key=key)
    b.say("release", id="h") if two.startswith("ok") else None
    return f"{found}, inspected held={held and held[1]}, later {grown(one, two)}"


def sets(a, b, key):
    first, second, third = (f"{{{key}}}{n}" for n in "123")
    one = a.say("set", id="s", key=f"{first},{second}", wait=1000)
    two = b.say("set", id="s", key=f"{second},{third}", wait=300)
    free = told(b.say("take", id="h", key=third))
    a.say("release", id="s")
    three = b.say("set", id="t", key=f"{first},{second}", wait=1000)
    b.say("release", id="h"), b.say("release", id="t") if three.startswith("ok") else None
    return f"{told(one)}, {told(two)}, {free}, {told(three)}"


def not_the_owner(a, b, key):
    """b's guard has expired and a holds the key: what b does late must not hurt it."""
    b.say("take", id="h", key=key, ttl=300)
    time.sleep(0.4)
    a.say("take", id="g", key=key)
    late = told(b.say("extend", id="h", ttl=5000)), told(b.say("release", id="h"))
    return f"late {late}, then {told(a.say('extend', id='g', ttl=5000))}, {told(a.say('release', id='g'))}"


def same_owner_late(a, b, key):
    """The same with one chosen owner token for both, which tells the two locks apart by their counters only."""
    b.say("take", id="h", key=key, ttl=300, owner="worker-7")
    time.sleep(0.4)
    one = told(a.say("take", id="g", key=key, owner="worker-7"))
    b.say("drop", id="h")
    time.sleep(0.1)
    end = told(a.say("extend", id="g", ttl=5000)), told(a.say("release", id="g"))
    return f"{one}, then {end}"


def notice(a, b, key, rounds=8):
    """How long b, who waits alone, takes to have the lock after a's release."""
    times = []
    for n in range(rounds):
        if not (answer := a.say("take", id="g", key=key, wait=3000)).startswith("ok"):
            return told(answer)
        b.tell("take", id="h", key=key, wait=8000)
        time.sleep(0.12 + 0.041 * n)
        a.say("release", id="g")
        begun = a.at - a.took
        if not (answer := b.hear()).startswith("ok"):
            return told(answer)
        times.append((b.at - begun) / 1000)
        b.say("release", id="h")
    b.notice = f"p50 {statistics.median(times):.1f} ms, worst {max(times):.0f} ms"
    return "heard" if statistics.median(times) < 60 else "had at the next look"


def once(a, b, key):
    one, two = (peer.say("once", id="g", key=key, keep=1500) for peer in (a, b))
    time.sleep(1.6)
    return " | ".join(re.sub(r"[\d.]+m?s", "T", text) for text in (one, two, b.say("once", id="g", key=key, keep=100)))


def elected(a, b, key):
    one = a.say("campaign", id="g", key=key, ttl=1500, wait=2000)
    two = b.say("campaign", id="h", key=key, ttl=1500, wait=2000)
    a.say("release", id="g")
    return f"{two}, then {grown(one, b.say('campaign', id='h', key=key, ttl=1500, wait=2000))}, {told(b.say('release', id='h'))}"


def permits(a, b, key):
    got = [told(peer.say("permit", id=f"p{n}", key=key, permits=3, ttl=5000)) for n, peer in enumerate((a, b, a, b))]
    a.say("release", id="p0")
    return f"{got}, then {told(b.say('permit', id='p4', key=key, permits=3, ttl=5000))}"


CHOSEN = {"owner": "a-worker"}
ALL = {
    "held-is-refused": refused,
    "held-by-chosen-owner-is-refused": lambda a, b, k: refused(a, b, k, **CHOSEN),
    "taken-after-release": lambda a, b, k: after(a, b, k, "release"),
    "taken-after-drop": lambda a, b, k: after(a, b, k, "drop"),
    "taken-after-expiry": lambda a, b, k: after(a, b, k, "forget"),
    "taken-after-chosen-owner-released": lambda a, b, k: after(a, b, k, "release", CHOSEN),
    "taken-after-chosen-owner-dropped": lambda a, b, k: after(a, b, k, "drop", CHOSEN),
    "taken-after-chosen-owner-expired": lambda a, b, k: after(a, b, k, "forget", CHOSEN),
    "taken-by-chosen-owner-after-another": lambda a, b, k: after(a, b, k, "release", CHOSEN, {"owner": "b-worker"}),
    "taken-by-same-owner-after-release": lambda a, b, k: after(a, b, k, "release", CHOSEN, CHOSEN),
    "holder-killed-while-other-waits": killed,
    "chosen-owner-killed-while-other-waits": lambda a, b, k: killed(a, b, k, **CHOSEN),
    "renewed-lock-is-not-taken": renewed,
    "renewed-lock-of-chosen-owner-is-not-taken": lambda a, b, k: renewed(a, b, k, **CHOSEN),
    "shared-owner-joins": joined,
    "shared-owner-comes-back": joined_again,
    "shared-owner-late-drop": same_owner_late,
    "ticket-json": lambda a, b, k: ticket(a, b, k, "json"),
    "ticket-json-chosen-owner": lambda a, b, k: ticket(a, b, k, "json", **CHOSEN),
    "ticket-by-parts": lambda a, b, k: ticket(a, b, k, "parts"),
    "ticket-by-parts-chosen-owner": lambda a, b, k: ticket(a, b, k, "parts", **CHOSEN),
    "ticket-postcard": lambda a, b, k: ticket(a, b, k, "postcard"),
    "min-hold-keeps": kept,
    "min-hold-keeps-chosen-owner": lambda a, b, k: kept(a, b, k, **CHOSEN),
    "sets-exclude": sets,
    "late-commands-do-no-harm": not_the_owner,
    "release-is-heard": notice,
    "done-mark": once,
    "election": elected,
    "permits": permits,
    "named-holder-is-refused": lambda a, b, k: refused(a, b, k, holder="pod-7"),
    "taken-after-named-holder": lambda a, b, k: after(a, b, k, "release", {"holder": "pod-7"}),
    "ticket-of-named-holder": lambda a, b, k: ticket(a, b, k, "json", holder="pod-7"),
    "unfenced-is-refused": lambda a, b, k: refused(a, b, k, unfenced=1),
}
