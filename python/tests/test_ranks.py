"""Ranks as threads, with real connections and a double of PyTorch's store."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpunion import _connections, _ranks
from gpunion._ranks import Ballot, ConnectedRanks, RanksError


class Store:
    def __init__(self):
        self.values = {}
        self.lock = threading.Lock()

    def set(self, key, value):
        self.values[key] = value

    def get(self, key):
        return self.values[key].encode()

    def add(self, key, amount):
        with self.lock:
            self.values[key] = self.values.get(key, 0) + amount
            return self.values[key]

    def compare_set(self, key, _absent, value):
        return self.values.setdefault(key, value).encode()


def on_three_ranks(action, store_class=Store):
    """Returns each rank's result, or the text of its failure."""
    store = store_class()

    def run(rank):
        ranks = _ranks.Ranks()
        try:
            ranks = ConnectedRanks(store, rank, 3)
            return action(ranks)
        except RanksError as error:
            return str(error)
        finally:
            ranks.leave()

    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(run, range(3)))


def vote(ranks):
    ranks.cast(Ballot(stepping=1, step_ms=ranks.rank, writing=ranks.rank == 1))
    return ranks.result()


def test_all_ranks_learn_the_maximum():
    assert on_three_ranks(vote) == [Ballot(stepping=1, step_ms=2, writing=1)] * 3


def test_values_that_exceed_the_buffers_of_sockets_are_gathered():
    values = [f"{rank}\n" * 2_000_000 for rank in range(3)]
    assert on_three_ranks(lambda ranks: ranks.gather(values[ranks.rank]) == values) == [True] * 3


def test_the_others_learn_that_a_rank_has_left():
    _, *others = on_three_ranks(lambda ranks: ranks.rank and vote(ranks))
    assert all(text.startswith("another rank has left") for text in others)


def test_all_ranks_notice_different_numbers_of_steps():
    said = on_three_ranks(lambda ranks: vote(ranks) if ranks.rank else ranks.gather(1))
    assert said == ["its ranks have different numbers of steps"] * 3


def test_all_ranks_give_up_alike_if_one_cannot_be_reached(monkeypatch):
    class WithClosedPort(Store):
        def set(self, key, value):
            network, host, port, token = json.loads(value)
            super().set(key, json.dumps([network, host, closed.getsockname()[1] if "1" in key else port, token]))

    monkeypatch.setattr(_connections, "CONNECT_S", 0.2)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        (said,) = set(on_three_ranks(vote, WithClosedPort))
    assert "rank" in said


def test_a_caller_without_the_token_is_no_rank():
    class WithOtherCaller(Store):
        def set(self, key, value):
            with socket.create_connection(("127.0.0.1", json.loads(value)[2])) as other:
                other.sendall(bytes(36))
            super().set(key, value)

    assert on_three_ranks(lambda ranks: ranks.gather(ranks.rank), WithOtherCaller) == [[0, 1, 2]] * 3


def test_a_late_rank_gets_the_verdict_of_the_others(monkeypatch):
    monkeypatch.setattr(_ranks, "ROLL_CALL_S", 0)
    store = Store()
    for rank in range(2):
        with pytest.raises(RanksError, match="not all of the 2 ranks began it"):
            ConnectedRanks(store, rank, 2)


@pytest.mark.parametrize("interface", ["", "lo", "missing0"])
def test_a_loopback_address_is_never_published(monkeypatch, interface):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interface)
    monkeypatch.setenv("MASTER_ADDR", "127.0.1.1")
    monkeypatch.setenv("SLURMD_NODENAME", "lab1")
    assert _connections.own_host() == "lab1"
