#!/usr/bin/python3
"""The smallest program of each kind that a checkpoint has trouble with: small.py KIND.

Each sets itself up, takes steps until the file `stop` exists, checks what it holds, and prints `whole`.
"""

import ctypes
import errno
import mmap
import multiprocessing
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from multiprocessing.synchronize import Lock
from pathlib import Path

KIND = sys.argv[1]


def steps() -> Iterator[int]:
    """Count, and print each number when its step is done."""
    number = 0
    while not Path("stop").exists():
        yield number
        print(number, flush=True)
        number += 1
        time.sleep(0.02)


def wait() -> None:
    for _ in steps():
        pass


def deleted() -> None:
    data = os.urandom(2 << 20)
    names = [Path("/tmp/x"), Path("/dev/shm/x"), Path("x")]
    files = [name.open("w+b", buffering=0) for name in names]
    for name, file in zip(names, files, strict=True):
        file.write(data)
        name.unlink()
    Path("/dev/shm/kept").write_bytes(data)
    wait()
    assert all(os.pread(file.fileno(), len(data) + 1, 0) == data for file in files)
    assert Path("/dev/shm/kept").read_bytes() == data


def list_folder(folder: Path, count: int) -> list[str]:
    """Stay in the middle of a listing. The C library reads about a thousand names ahead."""
    folder.mkdir()
    names = [str(number) for number in range(count)]
    for name in names:
        (folder / name).touch()
    with os.scandir(folder) as entries:
        seen = [next(entries).name]
        wait()
        seen += [entry.name for entry in entries]
    assert sorted(seen) == sorted(names)
    return seen


def listing() -> None:
    seen = list_folder(Path("/tmp/names"), 3000)
    renamed = Path("/tmp/names").rename("/tmp/renamed")
    (renamed / seen.pop(7)).unlink()
    assert os.listdir(renamed) == seen
    shutil.rmtree(renamed)
    assert os.listdir("/tmp") == []


def shared_listing() -> None:
    list_folder(Path("/dev/shm/names"), 50)


def shared_order() -> None:
    for name in ["spare", "a", "c", "b"]:
        Path("/dev/shm", name).touch()
    order = os.listdir("/dev/shm")
    wait()
    assert os.listdir("/dev/shm") == order


def waits() -> None:
    """Python would repeat an interrupted call, so these go straight to the C library."""
    calls = ["sleep(9999)", "poll(None, 0, -1)"]
    waiters = [subprocess.Popen([sys.executable, "-c", f"import ctypes; ctypes.CDLL(None).{call}"]) for call in calls]
    wait()
    for waiter in waiters:
        assert waiter.poll() is None, waiter.args
        waiter.kill()


def walk() -> None:
    """Keep `find` in the middle of its walk, by a pipe that nobody reads."""
    with subprocess.Popen(["find", "/usr"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL):
        wait()


def long_listing() -> None:
    list_folder(Path("/dev/shm/names"), 3000)


def private_database() -> None:
    base = sqlite3.connect("/tmp/base.db")
    base.execute("CREATE TABLE t(x)")
    wait()
    base.execute("INSERT INTO t VALUES (1)")
    base.commit()


def release(lock: Lock) -> None:
    lock.release()


def semaphore() -> None:
    context = multiprocessing.get_context("spawn")
    lock = context.Lock()
    lock.acquire()
    wait()
    # Another process finds it by its name.
    other = context.Process(target=release, args=[lock])
    other.start()
    other.join()
    assert lock.acquire(block=False)


def linked() -> None:
    """Run a program from a conda environment that is removed meanwhile."""
    for folder in ("pkgs", "env"):
        Path(folder).mkdir()
    shutil.copy("/bin/cat", "pkgs/cat")
    os.link("pkgs/cat", "env/cat")
    cat = subprocess.Popen(["env/cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    shutil.rmtree("env")
    wait()
    assert cat.communicate(b"still here")[0] == b"still here"
    assert not list(Path().rglob("link_remap*"))


def ring() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    is_hidden = libc.syscall(425, 8, bytes(120)) < 0 and ctypes.get_errno() == errno.ENOSYS
    Path(f"io_uring-{'hidden' if is_hidden else 'there'}").touch()
    try:
        server = socket.socket(proto=262)
    except OSError:
        # Go's library does the same if the kernel has no Multipath TCP.
        server = socket.socket()
    server.listen()
    wait()


def pair(server: socket.socket, host: str = "127.0.0.1") -> tuple[socket.socket, socket.socket]:
    client = socket.create_connection((host, server.getsockname()[1]))
    return client, server.accept()[0]


def read_all(connection: socket.socket) -> bytes:
    return connection.makefile("rb").read()


def connections() -> None:
    server = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    (ping, pong), (full, slow), (half, rest), (gone, left) = pair(server), pair(server), pair(server, "::1"), pair(server)
    ping.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    addresses = ping.getsockname(), ping.getpeername()
    # Both queues are full.
    data = os.urandom(32 << 20)
    full.setblocking(False)
    sent = full.send(data)
    half.sendall(b"last words")
    half.shutdown(socket.SHUT_WR)
    gone.sendall(b"farewell")
    gone.close()
    for number in steps():
        ping.sendall(b"%8d" % number)
        time.sleep(0.01)
        assert int(pong.recv(8)) == number
    assert not os.get_blocking(full.fileno())
    full.close()
    assert read_all(slow) == data[:sent]
    assert (read_all(rest), read_all(left)) == (b"last words", b"farewell")
    rest.sendall(b"answer")
    assert half.recv(9) == b"answer"
    assert ping.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert addresses[1] == ping.getpeername()
    pair(server)


def outside() -> None:
    """Download from the port in the file `port`. The download's end must not look like that of the data."""
    connection = socket.create_connection(("127.0.0.1", int(Path("port").read_text())))
    wait()
    try:
        read_all(connection)
    except ConnectionResetError:
        return
    raise AssertionError


def address() -> None:
    """Listen on the node's own address, as gloo does."""
    own = socket.gethostbyname(socket.gethostname())
    server = socket.create_server((own, 29500))
    ping, pong = pair(server, own)
    for _ in steps():
        ping.sendall(b"x")
        assert pong.recv(1) == b"x"
    assert socket.gethostbyname(socket.gethostname()) != own
    pair(server, socket.gethostname())


def remembered() -> None:
    """Listen on the first address and connect to it in every step, as Ray does.

    Other programs there have the ports 29501 and 29502. The job takes the second when it has moved.
    """
    first = socket.gethostbyname(socket.gethostname())
    lasting = socket.create_server((first, 29500))

    def talk_to_itself(port: int) -> None:
        for host, family in ((first, socket.AF_INET), (f"::ffff:{first}", socket.AF_INET6)):
            with socket.create_server((host, port), family=family, dualstack_ipv6=family == socket.AF_INET6) as new:
                for server in (lasting, new):
                    ping, pong = pair(server, host)
                    ping.sendall(b"x")
                    assert pong.recv(1) == b"x"

    for _ in steps():
        talk_to_itself(0)
    talk_to_itself(29502)
    for port in (29501, 29502):
        socket.create_connection((first, port)).close()


def renamed() -> None:
    """Read two files, of which one is renamed and one grows while the job waits for a node."""
    with Path("input").open() as moved, Path("growing").open() as growing:
        wait()
        assert (moved.read(), growing.read()) == ("input\n", "first\nsecond\n")


def appended() -> None:
    with Path("log").open("a", buffering=1) as log, Path("rows").open("w", buffering=1) as rows:
        for number in steps():
            print(number, file=log)
            print(number, file=rows)


def mapped() -> None:
    Path("counter").write_bytes(bytes(8))
    with Path("counter").open("r+b") as file:
        counter = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
    for number in steps():
        assert counter[0] == number
        counter[0] += 1


def database() -> None:
    """Stay within a transaction that does not fit into the cache."""
    base = sqlite3.connect("base.db")
    base.executescript("PRAGMA cache_size=5; DROP TABLE IF EXISTS t; CREATE TABLE t(x); CREATE INDEX i ON t(x);")
    for _ in steps():
        base.executemany("INSERT INTO t VALUES (?)", [(os.urandom(40),) for _ in range(300)])
    base.commit()
    assert base.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


if __name__ == "__main__":
    with Path(f"{KIND}.begun").open("a") as begun:
        begun.write(".")
    globals()[KIND]()
    print("whole")
