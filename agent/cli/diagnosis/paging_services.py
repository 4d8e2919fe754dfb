"""The services of Apprise that keep incidents, and how each is given an incident's key.

Import this module only to send: Apprise is slow to load.
"""

from typing import Any, Final
from urllib.parse import parse_qs, quote

import apprise
import requests
from apprise.plugins.jira import JIRA_API_LOOKUP
from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

# The attribute of the key, for the services that do not call it `dedup`.
_KEY_ATTRIBUTES: Final = {
    "NotifyAmonit": "alias",
    "NotifyJira": "alias",
    "NotifyOpsgenie": "alias",
    "NotifyPagerTree": "thirdparty",
    "NotifySIGNL4": "external_id",
    "NotifySplunk": "entity_id",
}
# Apprise closes these services' alerts only by IDs that the same process has stored.
_ALERT_URLS: Final = {"NotifyJira": JIRA_API_LOOKUP, "NotifyOpsgenie": OPSGENIE_API_LOOKUP}


def keeps_incidents(service: apprise.NotifyBase, url: str) -> bool:
    """Return whether a service gets incidents. If the URL has an action other than `map`, it gets messages."""
    actions = parse_qs(url.partition("?")[2].lower()).get("action", ())
    return hasattr(service, _key_attribute(service)) and all("map".startswith(action) for action in actions)


def configured_key(service: apprise.NotifyBase) -> str:
    """Return the key that the URL gives to every event, or ""."""
    return str(getattr(service, _key_attribute(service)) or "")


def select_incident(service: apprise.NotifyBase, key: str, *, resolves: bool) -> None:
    """Make the service's next message trigger or resolve the incident with this key."""
    vars(service).update({_key_attribute(service): key, "action": "map"})
    if resolves and type(service).__name__ == "NotifySIGNL4":
        vars(service)["status"] = "resolved"  # the URL's status would override the action
    if resolves and (urls := _ALERT_URLS.get(type(service).__name__)):
        plugin: Any = service
        url = f"{urls[plugin.region_name]}/{quote(key, safe='')}/close"

        def close(*_args: object, **_kwargs: object) -> bool:
            return bool(plugin._fetch(requests.post, url, {"source": "Mesh"}, {"identifierType": "alias"})[0])

        plugin.send = close


def _key_attribute(service: apprise.NotifyBase) -> str:
    return _KEY_ATTRIBUTES.get(type(service).__name__, "dedup")
