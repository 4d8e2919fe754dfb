"""The formats of configuration files: the same values from each, and the line of what is wrong."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.common.config import AgentConfig, load
from agent.common.config.hcl import MalformedHcl, parse_hcl
from agent.common.definitions import check_definitions, configured_checks, configured_entries, configured_services
from mesh.errors import ConfigError
from mesh.parsing.notices import collect_warnings

LOOPBACK = {"bind": "127.0.0.1"}  # the host may have no other address
SAME = {
    "json": """{
  "node_name": "n1", "retry_join": ["a", "b"], "ports": {"http": 1234}, "data_dir": "/d",
  "node_meta": {"rack": "7"}, "bind_addr": "127.0.0.1",
  "services": [{"name": "web", "port": 80, "checks": [{"http": "http://x/", "interval": "10s"}]}, {"name": "db"}]
}""",
    "hcl": """
# three kinds
// of comments
/* one
over two lines */
node_name = "n1"
"retry_join" = ["a", "b",]
ports { http = 1234 }
data_dir = <<-END
  /d
  END
node_meta = { rack = "7" }
bind_addr = "127.0.0.1"
service { name = "web", port = 0x50 checks { http = "http://x/" interval = "10s" } }
service { name = "db" }
""",
    "yaml": """
node_name: n1
retry_join: [a, b]
ports: {http: 1234}
data_dir: /d
node_meta: {rack: "7"}
bind_addr: 127.0.0.1
services:
  - name: web
    port: 80
    checks:
      - {http: "http://x/", interval: 10s}
  - name: db
""",
    "toml": """
node_name = "n1"
retry_join = ["a", "b"]
data_dir = "/d"
bind_addr = "127.0.0.1"
[ports]
http = 1234
[node_meta]
rack = "7"
[[services]]
name = "web"
port = 80
[[services.checks]]
http = "http://x/"
interval = "10s"
[[services]]
name = "db"
""",
}


def written(folder: Path, name: str, text: str) -> Path:
    path = folder / name
    path.write_text(text)
    return path


def refusal(path: Path) -> str:
    with pytest.raises(ConfigError) as caught:
        check_definitions(load({"data-dir": "/d", "bind": "127.0.0.1"}, [path]))
    assert "\n" not in str(caught.value)
    return str(caught.value).replace(f"{path.parent}/", "")


def facts(config: AgentConfig) -> tuple[object, ...]:
    services = configured_services(config.services)
    return config.node_name, config.retry_join, config.ports, config.data_dir.strip(), config.node_meta, services


def test_all_formats_load_the_same_configuration(tmp_path: Path) -> None:
    configs = [load({}, [written(tmp_path, f"a.{suffix}", text)]) for suffix, text in SAME.items()]
    expected = facts(configs[0])
    assert expected[0] == "n1"
    assert [service.service.service for service in expected[-1]] == ["web", "db"]
    assert [facts(config) for config in configs[1:]] == [expected] * 3


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
def test_encodings_and_line_endings_do_not_change_the_configuration(
    encoding: str, line_end: str, tmp_path: Path
) -> None:
    script = """check {
  name = "up"
  args = ["sh", "-c", <<EOF
curl localhost
exit $?
EOF
  ]
  interval = "10s"
}"""
    expected = facts(load({}, [written(tmp_path, "a.json", SAME["json"])]))
    for suffix, text in SAME.items():
        path = tmp_path / f"b.{suffix.upper()}"
        path.write_bytes(text.replace("\n", line_end).encode(encoding))
        assert facts(load({}, [path])) == expected
    path.write_bytes(script.replace("\n", line_end).encode(encoding))
    (check,) = configured_checks(load(LOOPBACK, [path], format_name="hcl").checks)
    assert check.script_args[2] == "curl localhost\nexit $?\n"


def test_an_hcl_file_may_contain_json(tmp_path: Path) -> None:
    assert facts(load({}, [written(tmp_path, "a.hcl", SAME["json"])])) == facts(
        load({}, [written(tmp_path, "b.json", SAME["json"])])
    )
    assert refusal(written(tmp_path, "c.hcl", '{\n"prots": {}}')) == (
        "c.hcl:2: prots: unknown key (did you mean ports?)"
    )


def test_a_heredoc_loses_its_anchors_indentation_as_in_consul() -> None:
    assert parse_hcl("a = <<-X\n    one\n      two\n  X\n") == {"a": "  one\n    two\n"}
    assert parse_hcl("a = <<-X\n    one\n two\n  X\n") == {"a": "    one\n two\n"}
    assert parse_hcl("a = <<X\n  one\n  X\n") == {"a": "  one\n"}


def test_yaml_merge_keys_prefer_the_closer_mapping(tmp_path: Path) -> None:
    text = "data_dir: /d\nbind_addr: 127.0.0.1\nports:\n  <<: [{http: 1, dns: 2}, {http: 5, server: 4}]\n  dns: 3"
    ports = load({}, [written(tmp_path, "a.yaml", text)]).ports
    assert (ports.http, ports.dns, ports.server) == (1, 3, 4)


def test_a_yaml_number_in_place_of_a_string_is_rejected_unless_it_is_lossless(tmp_path: Path) -> None:
    """`1.10` is the number 1.1 there, and `on` is true."""
    entry = "config_entries: {bootstrap: [{kind: service-defaults, name: web, meta: {release: %s}}]}"
    problem = """'Meta[release]' must be a string: write "%s" in quotes"""
    for text in ("1.10", "on", "0x10"):
        found = refusal(written(tmp_path, "a.yaml", entry % text))
        assert found == f"a.yaml:1: config_entries.bootstrap[0].meta.release: {problem % text}"
    (found,) = configured_entries(load(LOOPBACK, [written(tmp_path, "a.yaml", entry % "12")]).bootstrap_entries)
    assert found.meta == {"release": "12"}
    assert refusal(written(tmp_path, "a.yaml", "node_meta: {rack: 12}")) == (
        "a.yaml:1: node_meta: rack must be a string, not a number; write it in quotes"
    )


def test_ignored_files_in_a_folder_are_named(tmp_path: Path) -> None:
    for name in ("a.hcl", "b.conf", ".b.conf.swp", "ca.pem", "agent.crt", "agent.key"):
        written(tmp_path, name, "")
    with collect_warnings(lenient=False) as notices:
        load({"data-dir": "/d", "bind": "127.0.0.1"}, [tmp_path])
    assert notices == [
        f"{tmp_path}/b.conf: not read: its name ends in none of .hcl, .json, .toml, .yaml, .yml; rename it or set "
        "-config-format"
    ]


def test_a_subdirectory_with_configuration_is_named_unless_a_command_wrote_it(tmp_path: Path) -> None:
    for name in ("services/web.json", "closed-ports/web.json", "notifications/settings.json", "certs/ca.pem"):
        (tmp_path / name).parent.mkdir()
        written(tmp_path, name, "")
    with collect_warnings(lenient=False) as notices:
        load({"data-dir": "/d", "bind": "127.0.0.1"}, [tmp_path])
    assert notices == [f"{tmp_path}/services: not read: a subdirectory needs a -config-dir of its own"]


def test_durations_without_a_unit_are_rejected_except_in_files_of_an_earlier_release(tmp_path: Path) -> None:
    path = written(
        tmp_path, "a.hcl", '''data_dir = "/d"
        dns_config { node_ttl = 5 }
        service {
          name = "web"
          check { ttl = 30 }
        }'''
    )  # fmt: skip
    assert refusal(path) == (
        'a.hcl:2: dns_config.node_ttl: 5 without a unit is nanoseconds; write "5s" if seconds are meant'
    )
    with collect_warnings(lenient=True) as notices:
        config = load({"bind": "127.0.0.1"}, [path])
        check_definitions(config)
    assert config.dns.node_ttl_s == 5e-9
    assert [text.replace(f"{tmp_path}/", "") for text in notices] == [
        'a.hcl:2: dns_config.node_ttl: 5 without a unit is nanoseconds; write "5s" if seconds are meant',
        'a.hcl:3: service: Check.TTL: 30 without a unit is nanoseconds; write "30s" if seconds are meant',
    ]
    assert configured_services(config.services)[0].checks[0].ttl_s == 30e-9  # read again, it is still taken
    assert refusal(written(tmp_path, "b.hcl", "retry_interval = 30")) == (
        'b.hcl:1: retry_interval: 30 without a unit is nanoseconds; write "30s" if seconds are meant'
    )


def test_a_folder_is_read_by_name_whatever_the_formats(tmp_path: Path) -> None:
    written(tmp_path, "a.yaml", "node_name: a\nretry_join: [x]\ndata_dir: /d")
    written(tmp_path, "b.hcl", 'node_name = "b"\nretry_join = ["y"]')
    written(tmp_path, "c.conf", "node_name = nonsense")
    config = load({"bind": "127.0.0.1"}, [tmp_path])
    assert (config.node_name, config.retry_join) == ("b", ("x", "y"))
    with pytest.raises(ConfigError, match=r"c\.conf: not valid TOML"):
        load({}, [tmp_path / "c.conf"], format_name="toml")


def test_inline_hcl_is_applied_last(tmp_path: Path) -> None:
    path = written(tmp_path, "a.hcl", 'data_dir = "/d"')
    config = load({"node": "flag", "bind": "127.0.0.1"}, [path], fragments=['node_name = "x"', "ports { http = 7 }"])
    assert (config.node_name, config.ports.http) == ("x", 7)
    with pytest.raises(ConfigError, match=r"flag -hcl:1: prots: unknown key \(did you mean ports\?\)"):
        load({}, fragments=["prots {}"])


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("a.json", '{\n\t"ports": {\n\t\t"htp": 1}}', "a.json:3: ports.htp: unknown key (did you mean ports.http?)"),
        ("a.hcl", "\nports {\n  htp = 1\n}", "a.hcl:3: ports.htp: unknown key (did you mean ports.http?)"),
        ("a.yaml", "ports:\n  htp: 1", "a.yaml:2: ports.htp: unknown key (did you mean ports.http?)"),
        ("a.toml", "[ports]\nhtp = 1", "a.toml: ports.htp: unknown key (did you mean ports.http?)"),
        ("a.hcl", 'service {\n name = "w"\n prot = 1\n}', "a.hcl:3: service.prot: unknown key (did you mean port?)"),
        ("a.yaml", "services:\n- name: w\n  port: x", "a.yaml:1: services[0]: json: cannot unmarshal string into "
         "field Port of type int"),
        ("a.yaml", "server: yess", "a.yaml:1: server: must be true or false, not a string"),
        ("a.toml", "node_name = 2020-01-01", "a.toml: node_name: must be a string, not a date"),
        ("a.hcl", "node_name = n1",
         "a.hcl: not valid HCL: a value was expected, not n1; strings need quotes at line 1"),
        ("a.hcl", 'a = "x', "a.hcl: not valid HCL: a string without its closing quote at line 1"),
        ("a.hcl", "\nports {", "a.hcl: not valid HCL: a key was expected, not the end of the file at line 2"),
        ("a.hcl", "server = true\nserver = false",
         "a.hcl: not valid HCL: server is given twice, first at line 1 and again at line 2"),
        ("a.yaml", "server: true\nserver: false", "a.yaml: not valid YAML: duplicate key server at line 2"),
        ("a.yaml", "a: [", "a.yaml: not valid YAML: did not find expected node content at line 2"),
        ("a.yaml", "1", "a.yaml: not a YAML object"),
        ("a.yaml", "a: !!python/object:os.system x",
         "a.yaml: not valid YAML: unknown type tag:yaml.org,2002:python/object:os.system at line 1"),
        ("a.yaml", "ports:\n\thttp: 1",
         "a.yaml: not valid YAML: found character that cannot start any token at line 2; "
         "line 2 has a tab in its indentation; use spaces"),
        ("a.yaml", "a:\xa0b\nc: d", "a.yaml: not valid YAML: mapping values are not allowed in this context at line 2"
         "; "
         "line 1 has a no-break space"),
        ("a.toml", "a = “b”", "a.toml: not valid TOML: Invalid value (at line 1, column 5); line 1 has curly quotes"),
        ("a.json", '{"server": true,}', "a.json: not valid JSON: a comma after the last member at line 1 column 16"),
        ("a.hcl", "```hcl\nserver = true", "a.hcl: not valid HCL: unexpected '`', a Markdown code fence at line 1"),
        ("a.hcl", "ports: {}", "a.hcl: not valid HCL: unexpected ':'; use = between a key and its value at line 1"),
        ("a.toml", "a = ", "a.toml: not valid TOML: Invalid value (at end of document)"),
    ],
)  # fmt: skip
def test_an_error_names_its_line(name: str, text: str, problem: str, tmp_path: Path) -> None:
    assert refusal(written(tmp_path, name, text)) == problem


def test_two_services_with_one_id_are_distinguished_or_rejected(tmp_path: Path) -> None:
    """Else the second would take the place of the first."""
    text = 'service {\n name = "web"\n port = 80\n}\nservice {\n name = "web"\n port = 81\n}'
    assert refusal(written(tmp_path, "a.hcl", text)) == (
        "a.hcl:1: service[1]: the service at a.hcl:1: service[0] has the ID web, too; give each a unique id"
    )
    config = load(
        {"data-dir": "/d", "bind": "127.0.0.1"}, [written(tmp_path, "b.hcl", text.replace("81", '81\n id = "b"'))]
    )
    check_definitions(config)


def test_a_check_of_a_service_that_the_files_do_not_have_is_noted(tmp_path: Path) -> None:
    """It may have been registered through the API."""
    text = 'service { name = "web" }\ncheck { name = "up" service_id = "wbe" ttl = "30s" }'
    with collect_warnings(lenient=False) as notices:
        check_definitions(load({"data-dir": "/d", "bind": "127.0.0.1"}, [written(tmp_path, "a.hcl", text)]))
    assert notices == [f"{tmp_path}/a.hcl:2: check: no service of these files has the ID wbe; did you mean web?"]


def test_excessive_alias_expansion_is_rejected(tmp_path: Path) -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 9)]
    assert "more than 1000000 values" in refusal(written(tmp_path, "a.yaml", "\n".join(lines)))


@pytest.mark.slow
@pytest.mark.parametrize("text", ["a = " + "[" * 100_000, "a {" * 100_000, 'a "b" ' * 100_000])
def test_hcl_nesting_is_limited(text: str) -> None:
    with pytest.raises(MalformedHcl):
        parse_hcl(text)


def test_hcl_strings_keep_template_syntax() -> None:
    found = parse_hcl(r'a = "{{ GetInterfaceIP \"eth0\" }}" b = "${f("x")}" c = "\u00e9\t" d = -1.5e1 e = 010')
    assert found == {"a": '{{ GetInterfaceIP "eth0" }}', "b": '${f("x")}', "c": "é\t", "d": -15.0, "e": 8}
    assert parse_hcl('service "web" { port = 1 }') == {"service": {"web": {"port": 1}}}
    assert parse_hcl('größe_2 = "x"') == {"größe_2": "x"}


@settings(max_examples=200, deadline=None)
@given(st.text(alphabet='ab1 ={}[]",\\\n$<-#/*.', max_size=40))
def test_any_text_parses_as_hcl_or_gives_an_error_position(text: str) -> None:
    problem = " at line "
    try:
        parse_hcl(text)
    except MalformedHcl as error:
        problem = str(error)
    assert " at line " in problem
