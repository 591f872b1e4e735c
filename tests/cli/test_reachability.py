"""`relaxc store --bind` and `relaxc doctor --store` on loopback. tests/docs/test_internet_guide.py has real NAT."""

import re
import select
import socket
from collections.abc import Iterator

import pytest
from waiting import HANG

from relaxc.cli import reachability
from relaxc.cli.main import status
from relaxc.elastic.store import serve


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The port of a store whose next port has the service that calls back."""
    monkeypatch.setattr(reachability, "TIMEOUT", HANG)
    with reachability.serve("127.0.0.1", -1) as service:
        yield service.getsockname()[1] - 1
        service.shutdown(socket.SHUT_RDWR)


def test_a_bound_store_listens_on_no_other_address() -> None:
    store = serve(0, reachability.listen("127.0.0.2", 0))
    store.set("key", "value")
    socket.create_connection(("127.0.0.2", store.port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.3", store.port))


@pytest.mark.parametrize(("options", "is_open"), [([], False), (["--bind", ""], False), (["--bind", "0.0.0.0"], True)])
def test_the_command_listens_on_loopback_unless_it_has_an_address(
    options: list[str], is_open: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    reached = []

    def connect() -> None:
        [port] = re.findall(r":(\d+)'", capsys.readouterr().out)
        for host in ("127.0.0.1", "127.0.0.3"):
            with socket.socket() as client:
                reached.append(client.connect_ex((host, int(port))) == 0)

    monkeypatch.setattr("signal.pause", connect)
    assert status(["store", "--port", "0", *options]) == 0
    assert reached == [True, is_open]


def test_an_address_of_another_host_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["store", "--bind", "198.51.100.7", "--port", "0"]) == 2
    assert "no store on port 0 of 198.51.100.7" in capsys.readouterr().err


def test_the_store_calls_back_the_host_that_asks(port: int) -> None:
    with reachability.listen("127.0.0.5", 0) as listener:
        assert reachability.ask("127.0.0.1", port, listener) == ("127.0.0.5", True)


@pytest.mark.parametrize("question", ["{port}", "127.0.0.6:{port}", "127.0.0.6 {port}", "99999999999999999999", ""])
def test_the_store_calls_no_third_host(port: int, question: str) -> None:
    with reachability.listen("127.0.0.6", 0) as third:
        with socket.create_connection(("127.0.0.1", port + 1), HANG, ("127.0.0.5", 0)) as connection:
            connection.sendall(f"{question}\n".format(port=third.getsockname()[1]).encode())
            assert connection.makefile().read() == "relaxc sees 127.0.0.5\n"
        assert not select.select([third], [], [], 0)[0]
        assert reachability.ask("127.0.0.1", port, third).has_arrived, "a bad question doesn't end the service"


def test_doctor_says_that_there_is_no_store(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert status(["doctor", "--store", f"127.0.0.1:{unused.getsockname()[1]}"]) == 1
    assert "start `relaxc store` there" in capsys.readouterr().out
    assert status(["doctor", "--store", "host"]) == 2


def test_doctor_names_an_interface_that_does_not_exist(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "absent0")
    with reachability.listen("127.0.0.1", 0) as store:
        assert status(["doctor", "--store", f"127.0.0.1:{store.getsockname()[1]}"]) == 1
    assert "the interface absent0 has no address" in capsys.readouterr().out
