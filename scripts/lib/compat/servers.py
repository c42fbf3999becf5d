"""Servers and processes of a check: on free loopback ports, and ended by their ids with the check."""
import atexit, os, pathlib, shutil, signal, socket, subprocess, sys, tempfile, time

ROOT = tempfile.mkdtemp(prefix="redlatch-compat-")
CHILDREN = []


def end_all():
    for child in CHILDREN:
        if child.poll() is None:
            child.kill()
    for child in CHILDREN:
        child.wait()
    shutil.rmtree(ROOT, ignore_errors=True)


atexit.register(end_all)
# At once: threads that are under way would be waited for.
signal.signal(signal.SIGTERM, lambda *_: (end_all(), os._exit(143)))


def spawn(args, **more):
    child = subprocess.Popen(args, **more)
    CHILDREN.append(child)
    return child


def bound():
    """A socket on a free port, where nobody listens while it lives."""
    while True:
        held = socket.socket()
        held.bind(("127.0.0.1", 0))
        # A cluster's servers also listen 10,000 higher.
        if held.getsockname()[1] < 55000:
            return held
        held.close()


def port_of(held):
    return held.getsockname()[1]


def redis(port, *words):
    """One command on a connection of its own; returns the raw reply."""
    with socket.create_connection(("127.0.0.1", port), 5) as s:
        s.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w.encode()), w.encode()) for w in words))
        return s.recv(65536).decode(errors="replace")


def server(*args):
    """Starts a server, and returns its port."""
    extra_args = []
    for _ in range(20):
        with bound() as held:
            port = port_of(held)
        home = tempfile.mkdtemp(dir=ROOT)
        words = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir", home]
        log = pathlib.Path(home, "log")
        with log.open("wb") as output:
            child = spawn([*words, *args, *extra_args], stdout=output, stderr=output)
        # It ends if somebody else has taken the port meanwhile.
        while child.poll() is None:
            try:
                if f"process_id:{child.pid}\r" in redis(port, "INFO", "server"):
                    return port
            except OSError:
                time.sleep(0.02)
        # Redis 8.12 starts a cluster node without TLS only with this option, which is safe on loopback. Valkey and most
        # older Redis versions reject the option, so pass it only after a failed start whose output names it.
        if b"cluster-bus-port-protected-mode" in log.read_bytes():
            extra_args = ["--cluster-bus-port-protected-mode", "no"]
    sys.exit("no redis-server came up")


def cluster():
    """Starts one server that is a whole cluster."""
    port = server("--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1")
    redis(port, "CLUSTER", "ADDSLOTS", *map(str, range(16384)))
    while "cluster_state:ok" not in redis(port, "CLUSTER", "INFO"):
        time.sleep(0.05)
    return port
