import pytest

import atoll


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


def test_password_file_is_read_as_by_the_command_line(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_PASSWORD_FILE", str(tmp_path / "saved"))
    for encoding in ("utf-16", "utf-8-sig"):
        (tmp_path / "saved").write_bytes("long enough to count\r\na second line\r\n".encode(encoding))
        atoll.connect(secure, user="app", tls_dir=tmp_path / "authority").keyspace().put("order/17", "paid")
