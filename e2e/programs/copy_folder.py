"""Copies a folder's files over one TCP connection, without encryption or syncing, for `cargo xtask survive bench`.

`copy_folder.py receive ADDRESS FOLDER` prints its port. `copy_folder.py send ADDRESS FOLDER PORT` then prints the
seconds until the receiver has written all files.
"""

import socket
import sys
import time
from pathlib import Path


def receive(address: str, folder: Path) -> None:
    folder.mkdir()
    with socket.create_server((address, 0)) as server:
        print(server.getsockname()[1], flush=True)
        connection, _ = server.accept()
    buffer = memoryview(bytearray(1 << 20))
    with connection, connection.makefile("rb") as stream:
        while header := stream.readline():
            size, name = header.decode().split()
            left = int(size)
            with (folder / name).open("wb") as file:
                while left > 0:
                    count = stream.readinto(buffer[:left])
                    if count == 0:
                        sys.exit(f"{name} is incomplete")
                    left -= file.write(buffer[:count])


def send(address: str, folder: Path, port: int) -> None:
    started = time.monotonic()
    with socket.create_connection((address, port)) as connection:
        for path in folder.iterdir():
            connection.sendall(f"{path.stat().st_size} {path.name}\n".encode())
            with path.open("rb") as file:
                connection.sendfile(file)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
    print(time.monotonic() - started)


if __name__ == "__main__":
    if sys.argv[1] == "receive":
        receive(sys.argv[2], Path(sys.argv[3]))
    else:
        send(sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]))
