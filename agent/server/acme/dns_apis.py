"""The program that changes one value of a TXT record at Cloudflare or Route 53. It reads its settings as JSON.

It runs in a process of its own, because the libraries are large, and have no deadline for a whole change.
For Route 53 it prints the ID of the change, or the status of a given `change_id`.
"""

import json
import os
import ssl
import sys
from collections.abc import Mapping
from typing import Any, Final

TTL_S: Final = 60
_CLOUDFLARE_URL: Final = "https://api.cloudflare.com/client/v4"

_Json = dict[str, Any]


def main() -> None:
    """Make the change, or exit with the cause of a failure as the last line."""
    given = json.load(sys.stdin)
    labels = given["name"].rstrip(".").split(".")
    zones = [".".join(labels[at:]) for at in range(len(labels) - 1)]  # the longest first
    change, extra = {"Cloudflare": (_cloudflare, "acme"), "Route53": (_route53, "aws")}[given["type"]]
    if (bundle := ssl.get_default_verify_paths().cafile) and not os.environ.get("CURL_CA_BUNDLE"):
        os.environ.setdefault("REQUESTS_CA_BUNDLE", bundle)  # both libraries would trust only their own copies
    try:
        change(given, zones)
    except ImportError as error:
        sys.exit(f"the leader lacks the Python package {error.name}; install Mesh's extra `{extra}` on every server")
    except Exception as error:  # the libraries raise many types
        body = getattr(getattr(error, "response", None), "text", "")
        sys.exit(" ".join(f"{error} {body[:500]}".split()))


def _cloudflare(given: Mapping[str, Any], zones: list[str]) -> None:
    import requests

    base, name = os.environ.get("CLOUDFLARE_BASE_URL", _CLOUDFLARE_URL), given["name"].rstrip(".")
    secret = given["secret"].strip()
    if not (secret.isascii() and secret.isprintable()):  # the library's error would quote it
        sys.exit("the Secret has characters that no API token has")
    with_key = {"X-Auth-Email": given["email"], "X-Auth-Key": secret}
    headers = with_key if given["email"] else {"Authorization": f"Bearer {secret}"}

    def call(method: str, path: str, query: _Json | None = None, body: _Json | None = None) -> _Json:
        response = requests.request(method, base + path, params=query, json=body, headers=headers, timeout=30)
        if not (response.ok and response.json().get("success", True)):
            raise requests.HTTPError(f"{method} {path} failed with {response.status_code}:", response=response)
        return dict(response.json())

    problem: Exception = LookupError(f"the account has no zone for {name}; a token needs Zone:Read and DNS:Edit")
    for zone in zones:
        try:
            if found := [one for one in call("GET", "/zones", {"name": zone})["result"] if _is_named(one, zone)]:
                break
        except requests.HTTPError as error:
            if error.response is None or error.response.status_code != 403:  # a token may be limited to one zone
                raise
            problem = error
    else:
        raise problem
    path = f"/zones/{min(found, key=lambda one: one.get('status') != 'active')['id']}/dns_records"
    records = call("GET", path, {"type": "TXT", "name": name, "per_page": 5000})["result"]
    own = [one["id"] for one in records if one["content"].strip('"') == given["value"]]
    if given["is_removal"]:
        for record in own:
            call("DELETE", f"{path}/{record}")
    elif not own:
        call("POST", path, body={"type": "TXT", "name": name, "content": given["value"], "ttl": TTL_S})


def _is_named(zone: _Json, name: str) -> bool:
    return bool(zone["name"].encode("idna").decode().lower() == name.lower())


def _route53(given: Mapping[str, Any], zones: list[str]) -> None:
    from botocore.config import Config
    from botocore.session import Session

    session, name = Session(), given["name"]
    config = Config(region_name=given["region"] or "us-east-1", connect_timeout=10, read_timeout=20)
    if given["secret"]:
        session.set_credentials(given["key_id"], given["secret"])
    if given["role"]:
        assumed = session.create_client("sts", config=config).assume_role(RoleArn=given["role"], RoleSessionName="mesh")
        session.set_credentials(*map(assumed["Credentials"].get, ("AccessKeyId", "SecretAccessKey", "SessionToken")))
    client = session.create_client("route53", config=config)
    if given["change_id"]:
        sys.stdout.write(_status(client, given["change_id"]))
        return
    found = (
        one["Id"]
        for zone in zones
        for one in client.list_hosted_zones_by_name(DNSName=zone)["HostedZones"]
        if one["Name"] == f"{zone}." and not one.get("Config", {}).get("PrivateZone")
    )
    zone_id = given["zone_id"] or next(found, "") or sys.exit(f"the account has no public hosted zone for {name}")
    listed = client.list_resource_record_sets(HostedZoneId=zone_id, StartRecordName=name, StartRecordType="TXT")
    # A page has 300 sets, and a name at most 100 of one type.
    sets = [one for one in listed["ResourceRecordSets"] if (one["Name"], one["Type"]) == (name, "TXT")]
    if changes := _changes(sets, name, f'"{given["value"]}"', is_removal=given["is_removal"]):
        batch = {"Changes": [{"Action": action, "ResourceRecordSet": one} for action, one in changes]}
        change = client.change_resource_record_sets(HostedZoneId=zone_id, ChangeBatch=batch)["ChangeInfo"]
        sys.stdout.write(change["Id"])


def _changes(sets: list[_Json], name: str, value: str, *, is_removal: bool) -> list[tuple[str, _Json]]:
    """Return the changes for one value. Adding it again is a change too, so that a retry can wait for it.

    Route 53 rejects a mix of routing policies at one name, and cert-manager creates a multivalue set for each value.
    """
    own = {"Value": value}
    fresh = {"Name": name, "Type": "TXT", "TTL": sets[0].get("TTL", TTL_S) if sets else TTL_S, "ResourceRecords": [own]}
    if is_removal:
        sets = [one for one in sets if own in one.get("ResourceRecords", ())]
    elif not sets:
        return [("CREATE", fresh)]
    elif sets[0].get("MultiValueAnswer"):
        return [("UPSERT", fresh | {"MultiValueAnswer": True, "SetIdentifier": value})]
    elif sets[0].keys() & {"SetIdentifier", "AliasTarget"}:
        sys.exit(f"the TXT record {name} is an alias or has a routing policy other than multivalue; delete it")
    changes = []
    for former in sets:
        values = [one for one in former["ResourceRecords"] if one != own] + ([] if is_removal else [own])
        changes.append(("DELETE", former))  # unlike UPSERT, this fails if another client has changed the values
        if values:
            changes.append(("CREATE", former | {"ResourceRecords": values}))
    return changes


def _status(client: Any, change_id: str) -> str:  # noqa: ANN401 - botocore has no types
    try:
        return str(client.get_change(Id=change_id)["ChangeInfo"]["Status"])
    except client.exceptions.ClientError as error:
        if error.response["Error"]["Code"] != "AccessDenied":  # the permission route53:GetChange is optional
            raise
        return "DENIED"


if __name__ == "__main__":
    main()
