"""The authority of an HTTP/2 request."""

import pytest

from mesh.http.events import Rejected
from mesh.http.path_policy import PathPolicy
from mesh.http2.heads import read_request


def read(authority):
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a/b"), (b":authority", authority)]
    return read_request(fields, PathPolicy(), ended=False)


@pytest.mark.parametrize("address", [b"10.0.0.1:50051", b"[fd00::1]:50051", b"[::ffff:10.0.0.1]:50051"])
@pytest.mark.parametrize("others", [1, 200])
def test_a_grpc_clients_list_of_addresses_becomes_its_first_address(address, others):
    assert read(address + b",10.0.0.2:50052" * others).authority == address


@pytest.mark.parametrize(
    "authority",
    [
        b"shop:80,admin:80",
        b"10.0.0.1:80,admin:80",
        b"10.0.0.1:80,",
        b"10.0.0.1:99999,10.0.0.2:80",
        b",10.0.0.1:80:80",
        b"",
    ],
)
def test_any_other_list_is_rejected(authority):
    rejected = read(authority)
    assert isinstance(rejected, Rejected)
    assert rejected.status == 400
