"""A check that each test closes its databases. A ResourceWarning would appear only in some later test."""

import sqlite3

import pytest


@pytest.fixture(autouse=True)
def _databases_are_closed(monkeypatch):
    opened = set()

    class Connection(sqlite3.Connection):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            opened.add(self)

        def close(self):
            super().close()
            opened.discard(self)

    monkeypatch.setattr(sqlite3, "connect", Connection)
    yield
    assert not opened, "the test has left a database open; close its store"
