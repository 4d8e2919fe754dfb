"""Delivery to chat and paging services with Apprise. Import this module only to send: Apprise is slow to load."""

import logging
import os
import re
import ssl
from collections.abc import Callable
from typing import Final

import apprise
import urllib3.util.ssl_

from mesh.errors import Unreachable

_RESPONSE: Final = "Response Details:"  # Apprise logs a receiver's reason only in this debug message


def find_service(url: str) -> apprise.NotifyBase | None:
    """Return the service of an Apprise URL or of a known service's own webhook URL, or None if it is neither."""
    logging.getLogger("apprise").propagate = False  # its messages may contain the URL
    asset = apprise.AppriseAsset(app_id="Mesh", app_desc="Mesh", app_url="", image_url_mask="", image_url_logo="")
    asset.http_redirects = False  # a redirect to a login page would count as a delivery
    return apprise.Apprise.instantiate(url, asset=asset)


def send(service: apprise.NotifyBase, title: str, body: str, level: str, timeout_s: float) -> None:
    """Send a message whose level is `failure`, `warning`, `info` or `success`. Raises Unreachable with the reason."""
    _trust_host_cas()
    logging.getLogger("apprise").setLevel(logging.DEBUG)
    service.socket_connect_timeout = service.socket_read_timeout = timeout_s
    requests_begun: list[object] = []
    throttle: Callable[..., object] = service.throttle  # which Apprise calls before each request
    vars(service)["throttle"] = lambda *args, **kwargs: requests_begun.append(throttle(*args, **kwargs))
    result = apprise.Apprise(service).notify(
        body, title, level, apprise.NotifyFormat.TEXT, timeout=timeout_s, log_level=logging.DEBUG
    )
    if not result:
        reasons = (
            re.sub(rf"^{_RESPONSE}\s*b(['\"])(.*)\1$", r"\2", entry.message)
            for entry in result.logs()
            if entry.level in ("WARNING", "ERROR") or entry.message.startswith((_RESPONSE, "Socket Exception"))
        )
        raise Unreachable(" ".join(reasons) or result.status.name.lower())
    if not (requests_begun or any(entry.message.startswith("Sent") for entry in result.logs())):
        raise Unreachable(f"Apprise has sent nothing to {service.service_name}; check the options of the URL")


def _trust_host_cas() -> None:
    """Make Apprise's HTTP client verify as `external_context` does. It accepts no context, and has its own CAs."""
    paths = ssl.get_default_verify_paths()
    if bundle := paths.cafile or paths.capath:
        os.environ["REQUESTS_CA_BUNDLE"] = bundle
    vars(urllib3.util.ssl_)["VERIFY_X509_STRICT"] = 0
