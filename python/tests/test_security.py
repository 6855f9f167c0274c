import os
import shutil
import socket
import subprocess

import pytest

import atoll

ATOLL = os.environ.get("ATOLL_BIN") or shutil.which("atoll")


def free_addresses(count):
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]
    for server in servers:
        server.close()
    return addresses


@pytest.fixture
def secure(tmp_path):
    """The address of a node with TLS, on which the user app may write keys under order/."""

    def run(line):
        subprocess.run([ATOLL, *line.split()], cwd=tmp_path, check=True, stdin=subprocess.DEVNULL)

    run("certs create certs --node 127.0.0.1 --user root")
    (tmp_path / "password").write_text("long enough to count\r\n")
    (tmp_path / "authority").mkdir()
    shutil.copy(tmp_path / "certs/ca.crt", tmp_path / "authority")
    address, peer, http = free_addresses(3)
    command = "serve --node-id=1 --data=data --tls-dir=certs/127.0.0.1 --lanes=1 --disk-reserve-bytes=0"
    command += f" --listen={address} --peer-listen={peer} --http-listen={http} --wal-segment-bytes=32MiB"
    with subprocess.Popen([ATOLL, *command.split()], cwd=tmp_path) as node:
        try:
            for line in (
                "user add root --role root --no-password",
                "auth enable",
                "role grant app readwrite --prefix order/",
                "user add app --role app --new-password-file password",
            ):
                run(f"{line} --endpoints {address} --tls-dir certs/root --timeout 60")
            yield address
        finally:
            node.kill()


def test_tls_and_users(secure, tmp_path, monkeypatch):
    atoll.connect(secure, tls_dir=tmp_path / "certs/root").keyspace().put("secret", "1")
    monkeypatch.setenv("ATOLL_TLS_DIR", str(tmp_path / "authority"))
    monkeypatch.setenv("ATOLL_PASSWORD_FILE", str(tmp_path / "password"))
    orders = atoll.connect(secure, user="app").keyspace()
    orders.put("order/17", "paid")
    with pytest.raises(atoll.PermissionDenied):
        orders.get("secret")
    with pytest.raises(atoll.PermissionDenied):
        atoll.connect(secure, user="app", password="wrong")
    with pytest.raises(atoll.InvalidArgument, match="ca.crt"):
        atoll.connect(secure, tls_dir=tmp_path / "missing")
