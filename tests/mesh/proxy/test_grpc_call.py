"""How long calls of gRPC may take."""

import pytest

from mesh.http.head import RequestHead
from mesh.proxy.grpc_call import deadline_s, read_timeout_s, write_timeout
from mesh.proxy.http_exchange import Plan, plan_of_call


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(b"1H", 3600), (b"2M", 120), (b"3S", 3), (b"400m", 0.4), (b"5u", 5e-6), (b"6n", 6e-9), (b"12345678S", 12345678)],
)
def test_timeouts_are_read_in_every_unit(text, seconds):
    assert read_timeout_s(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", [b"", b"S", b"1", b"1s", b"123456789S", b"-1S", b"1 S", b"0S"])
def test_an_invalid_timeout_is_ignored(text):
    assert read_timeout_s(text) == 0


@pytest.mark.parametrize("seconds", [0.0, 1e-9, 0.25, 99.0, 101.0, 1e5 + 1, 3e9])
def test_an_encoded_timeout_is_never_longer_than_the_original(seconds):
    text = write_timeout(seconds)
    assert len(text) <= 9
    assert read_timeout_s(text) <= max(seconds, 1e-6)
    assert read_timeout_s(text) >= min(seconds, 10**8 * 3599) * 0.99 - 1e-6


def planned(*, route_s=0.0, until_head=False, timeout=None):
    headers = ((b"content-type", b"application/grpc"), *([(b"grpc-timeout", timeout)] if timeout else []))
    plan = Plan(None, request_timeout_s=route_s, until_head=until_head)
    return plan_of_call(plan, RequestHead(b"POST", b"/a/b", None, b"a", headers))


def test_a_route_caps_the_callers_timeout():
    assert planned(route_s=2, timeout=b"5S").call_s == 2
    assert planned(route_s=9, timeout=b"5S").call_s == 5


def test_without_a_setting_a_call_has_no_limit_but_its_own():
    plan = planned(route_s=15, until_head=True)
    assert (plan.call_s, plan.request_timeout_s) == (0, 0)
    assert planned(route_s=15, until_head=True, timeout=b"60S").call_s == 60
    assert planned(route_s=15).request_timeout_s == 15


@pytest.mark.parametrize(
    ("content_type", "header", "seconds"),
    [
        (b"application/grpc-web-text", (b"grpc-timeout", b"2S"), 2),
        (b"application/json", (b"grpc-timeout", b"2S"), 0),
        (b"application/json", (b"connect-timeout-ms", b"2500"), 2.5),
        (b"application/connect+proto", (b"connect-timeout-ms", b"12345678901"), 0),
        (b"application/proto", (b"connect-timeout-ms", b"-1"), 0),
        (b"application/grpc", (b"connect-timeout-ms", b"2500"), 0),
    ],
)
def test_each_protocol_has_its_own_deadline_header(content_type, header, seconds):
    assert deadline_s(RequestHead(b"POST", b"/a/b", None, b"a", ((b"content-type", content_type), header))) == seconds


def test_an_idle_timeout_that_equals_the_http_default_applies_to_calls():
    plan = Plan(None, until_head=True)
    plan.set_idle_timeout(300.0)
    assert plan_of_call(plan, RequestHead(b"POST", b"/a/b", None, b"a", ())).idle_s == 300
