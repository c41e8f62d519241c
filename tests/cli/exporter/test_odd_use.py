"""``zkcoord exporter`` with odd paths and silent connections."""

import socket
from contextlib import closing

from prometheus_client import CollectorRegistry, start_http_server

from tests.support.waiting import PATIENCE_S
from zkcoord.cli.exporter import command, metrics


def test_paths_share_no_series():
    paths = ["/a\xa0b", "/a\\xa0b", "/a\\\xa0b", "/a\\\\xa0b"]
    assert len(paths) == len(set(map(metrics._path_label, paths)))


def test_silent_connection_is_dropped_without_a_traceback(monkeypatch, capsys):
    monkeypatch.setattr(command, "_IDLE_TIMEOUT_S", 0.05)
    server, thread = start_http_server(0, "127.0.0.1", CollectorRegistry())
    command._drop_silent_connections(server)
    try:
        with closing(socket.create_connection(server.server_address, PATIENCE_S)) as silent:
            assert b"" == silent.recv(1)
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
    assert "" == capsys.readouterr().err
