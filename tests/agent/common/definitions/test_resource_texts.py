"""Texts of YAML and JSON as people save them: the same as a clean file, or refused with line and column."""

import json
import random

import pytest
import yaml

from agent.common.definitions.resources import DOCUMENTS_MAX, TEXT_BYTES_MAX, read_resources
from mesh.errors import ConfigError

RULE = """\
# What the shop is reached by
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: shop
spec:
  hosts: [shop]
  http:
    - name: all   # of it
      route:
        - destination: {host: shop}
"""
DEFAULTS = "Kind: service-defaults\nName: shop\nProtocol: http\n"


def read(text, **options):
    reading = read_resources({"a.yaml": text if isinstance(text, bytes) else text.encode()}, **options)
    return reading.accepted, [str(fault) for fault in reading.faults]


def spec(accepted):
    return accepted.entry.body["spec"]


@pytest.mark.parametrize(
    "data",
    [
        RULE.encode("utf-8-sig"),
        RULE.replace("\n", "\r\n").encode(),
        RULE.encode("utf-16"),
        f"---\n{RULE}---\n".encode(),
        f"%YAML 1.2\n---\n{RULE}...\n".encode(),
        f"# nothing\n---\n\n---  # the rule\n{RULE}".encode(),
        json.dumps(yaml.safe_load(RULE)).encode(),
        json.dumps(yaml.safe_load(RULE), indent="\t").encode(),
        json.dumps({"apiVersion": "v1", "kind": "List", "items": [yaml.safe_load(RULE)]}).encode(),
        ("apiVersion: v1\nkind: List\nitems:\n- " + RULE.partition("\n")[2].replace("\n", "\n  ")).encode(),
    ],
)
def test_encodings_and_line_endings_do_not_change_a_manifest(data):
    (clean,), _ = read(RULE)
    (accepted,), faults = read(data)
    assert faults == []
    assert (accepted.name, spec(accepted)) == ("VirtualService default/shop", spec(clean))
    assert yaml.safe_load(accepted.entry.body["source"].replace("\t", " ")) == yaml.safe_load(RULE)


def test_fields_added_by_a_server_are_accepted():
    own = {"uid": "1", "resourceVersion": "7", "managedFields": [{"manager": "kubectl"}], "annotations": {"a": "b"}}
    document = yaml.safe_load(RULE) | {"status": {"observedGeneration": 1}}
    document["metadata"] |= own
    (accepted,), faults = read(yaml.safe_dump(document))
    assert (spec(accepted), faults) == (spec(read(RULE)[0][0]), [])


def test_documents_keep_their_text_and_their_comments():
    accepted, faults = read(f"{RULE}---\n{DEFAULTS}")
    assert faults == []
    assert [one.name for one in accepted] == ["VirtualService default/shop", "service-defaults shop"]
    assert accepted[0].entry.body["source"] == RULE


@pytest.mark.parametrize(
    ("wrong", "right", "place", "cause"),
    [
        ("  name: shop", "  name: shop\n  name: other", "6:3", "duplicate key name"),
        ("  hosts: [shop]", "\thosts: [shop]", "7:1", "a tab in the indentation"),
        ("  hosts: [shop]", "  hosts: &loop [*loop]", "7:", "levels"),
        ("  hosts: [shop]", "  hosts: [shop", "8:", ""),
        ("  hosts: [shop]", "  hosts:\u00a0[shop]", "8:", "a no-break space"),
        ("  hosts: [shop]", "  hosts: [{{ .Values.host }}]", "7:11", "`helm template`"),
        ("  hosts: [shop]", "  hosts: shop", "7:3", "spec.hosts: 'shop' is not a list"),
        ("  hosts: [shop]", "  hosts: [a/example.com]", "7:11", "spec.hosts[0]: 'a/example.com' is not a mesh service"),
        ("  hosts: [shop]", "  host: [shop]", "7:3", "spec.host: unknown field; did you mean hosts?"),
        ("name: all ", "nmae: all ", "9:7", "spec.http[0].nmae: unknown field; did you mean name?"),
        ("name: all ", "timeout: 5 ", "9:7", 'timeout: 5 is not a duration; write a number with a unit, such as "5s"'),
        ("name: all ", "timeout: true ", "9:7", 'true is not a duration; write a number with a unit, such as "10s"'),
        ("name: all ", "name: 5 ", "9:7", "spec.http[0].name: 5 is not a string; put it in quotes"),
        ("name: all ", "timeout: 5 sec ", "9:7", "is not a duration such as 10s"),
        ("{host: shop}", "{host: shop, port: {number: http}}", "11:", "number: 'http' is not a number"),
        ("name: shop", "name: Shop!", "5:3", "metadata.name: 'Shop!' is not a valid name"),
        ("VirtualService", "Virtualservice", "3:1", "Virtualservice is not a supported kind"),
        ("istio.io/v1", "istio.io/v2", "3:1", "is not one of networking.istio.io/v1alpha3"),
    ],
)
def test_an_error_is_reported_with_its_line_and_column(wrong, right, place, cause):
    assert wrong in RULE
    accepted, faults = read(f"{DEFAULTS}---\n{RULE.replace(wrong, right, 1)}")
    assert accepted[0].name == "service-defaults shop"
    line, _, column = place.partition(":")
    assert faults[0].startswith(f"a.yaml:{int(line) + 4}:{column}"), faults
    assert cause in faults[0]


def test_a_cookie_ttl_without_a_unit_suggests_a_duration_that_is_accepted():
    rule = (
        "apiVersion: networking.istio.io/v1\nkind: DestinationRule\nmetadata: {name: shop}\n"
        "spec: {host: shop, trafficPolicy: {loadBalancer: {consistentHash: {httpCookie: {name: id, ttl: %s}}}}}\n"
    )
    assert 'ttl: 3600 is not a duration; write a number with a unit, such as "3600s"' in read(rule % "3600")[1][0]
    assert read(rule % '"3600s"')[1] == []


def test_a_duplicate_resource_is_rejected():
    assert "defined twice" in read(f"{RULE}---\n{RULE}")[1][0]


def test_all_errors_are_reported_together():
    text = RULE.replace("name: all", "delegate: {name: other}").replace("hosts: [shop]", "hosts: [shop]\n  udp: []")
    assert len(read(text)[1]) == 2


def test_too_many_resources_for_one_apply_are_rejected():
    with pytest.raises(ConfigError, match="in self-contained parts"):
        read(b" " * (TEXT_BYTES_MAX + 1))
    with pytest.raises(ConfigError, match="in self-contained parts"):
        read("a: 1\n---\n" * (DOCUMENTS_MAX + 1))
    assert "more than" in read(f"{RULE}# {'x' * 1_100_000}")[1][0]


def test_a_services_definition_is_not_taken_for_settings_of_the_mesh():
    (fault,) = read("name: web\nport: 80\n")[1]
    assert "`mesh services register`" in fault


def test_a_log_format_error_is_reported_at_its_position():
    (fault,) = read("accessLogFile: /dev/stdout\naccessLogFormat: '%NONSENSE%'\n")[1]
    assert fault.startswith("a.yaml:2:1: MeshConfig default/mesh: accessLogFormat: ")


def test_json_that_is_not_valid_yaml_is_read():
    document = yaml.safe_load(RULE)
    document["metadata"]["annotations"] = {"mood": "\U0001f600"}
    text = json.dumps({"kind": "List", "items": [document]})
    assert "\\ud83d" in text
    (accepted,), faults = read(text)
    assert (accepted.name, faults) == ("VirtualService default/shop", [])
    assert "a.yaml:1:1: " in read('{"\\ud83d\\ude00": 1}')[1][0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_any_input_is_read_or_rejected(seed):
    rng = random.Random(seed)
    clean = (RULE.encode(), json.dumps(yaml.safe_load(RULE)).encode())
    for _ in range(300):
        data = bytearray(rng.choice(clean))
        for _ in range(rng.randint(1, 5)):
            at = rng.randrange(len(data))
            more = rng.choice(
                (b"\n", b"{", b"- ", b": ", b"*a", b"&a ", b"!!x ", b"\0", b"---\n", b"? ", b"\\ud83d", b"\xff")
            )
            data[at : at + rng.choice((0, 0, 1, 9))] = more
        for accepted in read(bytes(data))[0]:
            assert accepted.name


def test_names_are_enough_to_delete():
    accepted, faults = read(f"{RULE.replace('hosts', 'hsots')}---\nkind: mesh\nwrong: 1\n", names_only=True)
    assert [one.name for one in accepted] == ["VirtualService default/shop", "mesh mesh"]
    assert faults == []


def test_the_name_of_a_config_entry_is_found_in_any_letter_case():
    reading = read_resources({"": b"Kind: service-defaults\nNAME: web\n"}, names_only=True)
    assert [one.name for one in reading.accepted] == ["service-defaults web"]
