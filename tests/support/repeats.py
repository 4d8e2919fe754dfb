"""The commands that generate objects, with a sample for each of their flags, and a user's edits to those objects.

`tests/agent/cli/test_repeats.py` compares this table with the command tree. `tests/packages/test_repeated_commands.py`
runs it on a host.
"""

# ruff: noqa: E501 - a row for each flag

import json
import shlex
from collections.abc import Iterator, Mapping

import click
import msgspec

from agent.cli.common.flags import ApiOption, WaitOption
from agent.cli.diagnosis.notifications import SETTINGS_FILE
from agent.cli.main import cli
from agent.root.compose.projects import PROJECTS


class Sample(msgspec.Struct, frozen=True):  # positional: a row of a table
    """A flag in the first run, and alone in a later one. Each has a pattern that the stored objects then match.

    `removed` returns the value to its default. `keeps_first` is for a flag that adds to its earlier values.
    """

    first: str
    stored: str
    later: str = ""
    stored_later: str = ""
    removed: str = ""
    keeps_first: bool = False


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """One use of a command. `target` has the arguments and flags that select the objects, and is in every run.

    `edit` changes the objects, which then match each pattern of `edits`. `-reset` must list `dropped_edits`.
    `inert` flags store nothing, and `other_modes` select another object or action.
    """

    command: str
    target: str
    prepare: str = "true"
    samples: Mapping[str, Sample]
    inert: tuple[str, ...] = ()
    other_modes: tuple[str, ...] = ()
    read: str
    edit: str = "true"
    edits: tuple[str, ...] = ()
    dropped_edits: tuple[str, ...] = ()
    reset_with: str = ""

    @property
    def flags(self) -> set[str]:
        given = (word.partition("=")[0] for word in f"{self.target} {' '.join(self.inert)}".split())
        return {*self.samples, *self.other_modes, *(word for word in given if word.startswith("-")), "-reset"}


def commands(group: click.Group = cli, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield each command with its path, such as `service add`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")
        else:
            yield path + name, command


def own_options(command: click.Command) -> dict[str, click.Option]:
    options = (one for one in command.params if isinstance(one, click.Option) and not one.hidden)
    return {option.opts[0]: option for option in options if not isinstance(option, ApiOption | WaitOption)}


def _edited(read: str, statements: str, write: str) -> str:
    """Return a shell command that changes a YAML or JSON object, which `statements` know as `it`."""
    script = f"import json, sys, yaml; it = yaml.safe_load(sys.stdin); {statements}; print(json.dumps(it))"
    return f"{read} | $(dirname $(realpath /usr/bin/mesh))/python3 -c {shlex.quote(script)} >edited.json && {write}"


def _edited_resource(name: str, statements: str) -> str:
    return _edited(f"mesh get {name} -o yaml", statements, "mesh apply -f edited.json")


def _applied(*manifests: object) -> str:
    return f"echo {shlex.quote('\n---\n'.join(map(json.dumps, manifests)))} | mesh apply -f -"


def _api(path: str) -> str:
    return f'curl -sf -H "X-Consul-Token: $(cat /etc/mesh.d/operator/token)" "127.0.0.1:8500/v1/{path}"'


def _issuer(name: str) -> dict[str, object]:
    spec = {"acme": {"server": "https://127.0.0.1:14000/dir"}}
    return {"apiVersion": "cert-manager.io/v1", "kind": "ClusterIssuer", "metadata": {"name": name}, "spec": spec}


def _certificate(name: str) -> str:
    """Return a command that creates a certificate. Its PEM starts with a length, which its key's size decides."""
    key = {"one": "ec -pkeyopt ec_paramgen_curve:P-256", "two": "rsa:2048", "ca": "rsa:4096"}[name]
    names = "-subj /CN=a.example -addext subjectAltName=DNS:a.example"
    return f"openssl req -x509 -newkey {key} -days 30 -nodes -keyout {name}.key -out {name}.crt {names}"


_ONE, _TWO, _CA = (rf"\.crt: \|\s+-+BEGIN CERTIFICATE-+\s+MII{length}" for length in "BDF")
_USERS = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "users"}}
_PASSWORD = {"type": "ExtensionRef", "extensionRef": {"group": "", "kind": "Secret", "name": "users"}}
PREPARE = " && ".join(
    (
        "systemd-run python3 -m http.server -d /etc 8000",
        "mesh service add web -port 8000 -meta version=v1 && mesh service add web -id web2 -port 8000 -meta version=v2",
        "mesh service add api -port 8001 && mesh service add db -port 8002",
        *map(_certificate, ("one", "two", "ca")),
        _applied(
            *map(_issuer, ("letsencrypt", "own", "other")),
            _USERS | {"stringData": {"auth": "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="}},
            {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
        ),
    )
)


def _site(host: str, samples: Mapping[str, Sample], edit: str = "true", edits: tuple[str, ...] = ()) -> Scenario:
    route = f"""rules = it['spec']['rules']
rules[0] |= {{'filters': [{_PASSWORD}], 'timeouts': {{'request': '7s'}}, 'retry': {{'attempts': 4}}}}
rules.append({{'matches': [{{'path': {{'value': '/old'}}}}], 'filters': [{{'type': 'RequestRedirect', 'requestRedirect': {{'hostname': 'old.example'}}}}]}})
it['metadata']['labels'] = {{'team': 'shop'}}"""
    return Scenario(
        command="expose",
        target=f"web -host {host}",
        samples=samples,
        inert=("-dry-run", "-yes"),
        other_modes=("-remove", "-key"),
        read=f"""for kind in listenerset httproute certificate secret; do mesh get $kind expose.{host} -o yaml; done
mesh get clusterissuer letsencrypt -o yaml; {_api("agent/service/front")}; true""",
        edit=" && ".join(
            (
                _edited_resource(f"httproute expose.{host}", route),
                _edited_resource(f"listenerset expose.{host}", "it['metadata']['labels'] = {'zone': 'inner'}"),
                edit,
            )
        ),
        edits=("name: users", "request: 7s", "attempts: 4", "value: /old", "team: shop", "zone: inner", *edits),
        dropped_edits=("spec.rules[/].filters", "spec.rules[/].timeouts.request", "metadata.labels.zone"),
    )


SCENARIOS = {
    "expose with a certificate": _site(
        "a.example",
        {
            "-cert": Sample("-cert one.crt -key one.key", _ONE, "-cert two.crt -key two.key", _TWO),
            "-path": Sample("-path /api=api", "value: /api", "-path /db=db", "value: /db", "-path /db=", keeps_first=True),
            "-gateway": Sample("-gateway front", "name: front"),
            "-port": Sample("-port 80=8080 -port 443=8543", '"443": ?8543'),
        },
    ),
    "expose with an issuer": _site(
        "b.example",
        {
            "-issuer": Sample("-issuer own", "name: own", "-issuer other", "name: other", "-issuer="),
            "-gateway": Sample("-gateway front", "name: front", "-gateway back -port 80=8081 -port 443=8544", "name: back"),
            "-port": Sample("-port 80=8080 -port 443=8543", '"443": ?8543'),
        },
        _edited_resource("certificate expose.b.example", "it['spec']['dnsNames'].append('www.b.example')"),
        ("www.b.example",),
    ),
    "expose with Let's Encrypt": _site(
        "c.example",
        {
            "-email": Sample("-email a@c.example", "a@c.example", "-email b@c.example", "b@c.example"),
            "-gateway": Sample("-gateway front", "name: front"),
            "-port": Sample("-port 80=8080 -port 443=8543", '"443": ?8543'),
        },
    ),
    "process": Scenario(
        command="service add",
        target="cart -id cart1",
        samples={
            "-port": Sample("-port 8100", '"port": 8100', "-port 8101", '"port": 8101'),
            "-callers": Sample("-callers web", "web.*cart", "-callers db", "db.*cart", keeps_first=True),
            "-calls": Sample("-calls api:9100", "9100", "-calls db:9101", "9101", "-calls db:", keeps_first=True),
            "-check": Sample("-check /live", "/live", "-check /ready", "/ready", "-check="),
            "-meta": Sample("-meta a=b", '"a": "b"', "-meta c=d", '"c": "d"', "-meta c=", keeps_first=True),
        },
        inert=("-yes", "-dry-run"),
        read="cat /etc/mesh.d/service-cart1.json; mesh intention list | grep cart | tr -s ' '",
        edit=_edited(
            "cat /etc/mesh.d/service-cart1.json",
            "own = it['service']; own['tags'] = ['inner']; own['check']['timeout'] = '7s'; "
            "proxy = own['connect']['sidecar_service']['proxy']; proxy['config']['max_inbound_requests'] = 4321; "
            "proxy['upstreams'][0]['config'] = {'connect_timeout_ms': 1234}",
            "python3 -m json.tool --indent 2 edited.json >/etc/mesh.d/service-cart1.json && mesh reload",
        ),
        edits=('"inner"', '"7s"', "4321", '"connect_timeout_ms": 1234'),
        dropped_edits=("service.tags", "service.check.timeout"),
        reset_with="-port 8100",
    ),
    "unit": Scenario(
        command="service add",
        target="queue -unit queue",
        prepare="printf '[Service]\\nExecStart=sleep 1d\\n' >/etc/systemd/system/queue.service && systemctl daemon-reload",
        samples={
            "-port": Sample("-port 8200 -port 8201", "8201", "-port 8202 -port 8203", "8203"),
            "-port-callers": Sample("-port-callers 8210=web", "8210", "-port-callers 8211=db", "8211", "-port-callers 8211=", keeps_first=True),
            "-open-port": Sample("-open-port 8220", "8220", "-open-port 8221", "8221", "-open-port=false"),
            "-source-ip": Sample("-source-ip local", '"local"', removed="-source-ip caller"),
            "-hosts-file": Sample("-hosts-file never", "never", "-hosts-file always", "always", "-hosts-file="),
            "-calls": Sample("-calls api:9200", "9200", "-calls db:9201", "9201", "-calls db:", keeps_first=True),
            "-check": Sample("-check /live", "/live", "-check /ready", "/ready", "-check="),
            "-meta": Sample("-meta a=b", '"a": ?"b"', "-meta c=d", '"c": ?"d"', "-meta c=", keeps_first=True),
        },
        inert=("-yes", "-dry-run"),
        read="grep -h '{.*queue' /etc/systemd/system/queue.service.d/*.conf",
    ),
    "redirection": Scenario(
        command="redirect-traffic",
        target="-service api",
        samples={
            "-proxy-uid": Sample("-proxy-uid mesh", 'proxy_uid":"'),
            "-proxy-outbound-port": Sample("-proxy-outbound-port 15101", "15101", "-proxy-outbound-port 15102", "15102"),
            "-proxy-inbound-port": Sample("-proxy-inbound-port 15103", "15103", "-proxy-inbound-port 15104", "15104"),
            "-service-port": Sample("-service-port 8399,8400", "8400", "-service-port 8401", "8401", "-service-port="),
            "-only-uid": Sample("-only-uid 5001", "5001", "-only-uid 5002", "5002"),
            "-exclude-uid": Sample("-exclude-uid 5003", "5003", "-exclude-uid 5004", "5004", "-exclude-uid="),
            "-exclude-outbound-port": Sample("-exclude-outbound-port 7001", "7001", "-exclude-outbound-port 7002", "7002", "-exclude-outbound-port="),
            "-exclude-outbound-cidr": Sample("-exclude-outbound-cidr 192.0.2.0/25", "0/25", "-exclude-outbound-cidr 192.0.2.0/26", "0/26", "-exclude-outbound-cidr="),
            "-exclude-inbound-port": Sample("-exclude-inbound-port 7003", "7003", "-exclude-inbound-port 7004", "7004", "-exclude-inbound-port="),
            "-virtual-ip-cidr": Sample("-virtual-ip-cidr 241.0.0.0/8", "241.0", "-virtual-ip-cidr 242.0.0.0/8", "242.0", "-virtual-ip-cidr="),
            "-ipv6": Sample("-ipv6=false", 'ipv6":false'),
            "-open-other-ports": Sample("-open-other-ports", 'other_ports":true', removed="-open-other-ports=false"),
        },
        inert=("-yes", "-dry-run", "-format json", "-proxy-id api-sidecar-proxy"),
        other_modes=("-netns", "-show", "-remove"),
        read="grep -ho '\"given\":{[^}]*}' /var/lib/mesh-redirect/*",
        reset_with="-proxy-outbound-port 0",
    ),
    "gateway": Scenario(
        command="gateway",
        target="relay -id relay1",
        samples={
            "-kind": Sample("-kind mesh-gateway", '"Kind":"mesh-gateway"'),
            "-address": Sample("-address 127.0.0.2", "127.0.0.2", "-address 127.0.0.3", "127.0.0.3", "-address="),
            "-bind": Sample("-bind 127.0.0.4", "127.0.0.4", "-bind 127.0.0.5", "127.0.0.5", "-bind="),
            "-port": Sample("-port 81=8181", "8181", "-port 82=8282", "8282", "-port 82=", keeps_first=True),
            "-ready-port": Sample("-ready-port 9443", "9443", "-ready-port 9444", "9444", "-ready-port="),
            "-wan-address": Sample("-wan-address a.test:1", "a.test", "-wan-address b.test:2", "b.test", "-wan-address="),
            "-local-network": Sample("-local-network 127.1.0.0/16", "127.1.0", "-local-network 127.2.0.0/16", "127.2.0", "-local-network="),
            "-users": Sample("-users", "accept_users", removed="-users=false"),
            "-label": Sample("-label a=b", '"a":"b"', "-label c=d", '"c":"d"', "-label c=", keeps_first=True),
            "-n": Sample("-n shop", '"namespace":"shop"', "-n blog", '"namespace":"blog"', "-label namespace="),
            "-proxy-protocol": Sample("-proxy-protocol", "proxy_protocol", removed="-proxy-protocol=false"),
            "-trusted-proxy": Sample("-trusted-proxy 127.3.0.0/16", "127.3.0", "-trusted-proxy 127.4.0.0/16", "127.4.0", "-trusted-proxy="),
            "-max-connections-per-client": Sample("-max-connections-per-client 77", 'ns_per_client":77', "-max-connections-per-client 0", 'ns_per_client":0', "-max-connections-per-client="),
            "-max-requests-per-second-per-client": Sample("-max-requests-per-second-per-client 88", 'client":88', "-max-requests-per-second-per-client 99", 'client":99', "-max-requests-per-second-per-client="),
        },
        inert=("-yes",),
        other_modes=("-stop",),
        read=f"{_api('agent/service/relay1?as-registered')}; {_api('agent/checks')} | grep -o own-check | uniq; true",
        edit=_edited(
            _api("agent/service/relay1?as-registered"),
            "it['Name'] = it.pop('Service'); del it['ContentHash'], it['Datacenter']; it['Tags'] = ['inner']; "
            "it['Proxy']['Config']['local_idle_timeout_ms'] = 4321; "
            "it['Check'] = {'CheckID': 'own-check', 'Name': 'own', 'TTL': '1h', 'Status': 'passing'}",
            f"{_api('agent/service/register')} -X PUT -d @edited.json",
        ),
        edits=('"inner"', "4321", "own-check"),
        dropped_edits=("Tags", "Proxy.Config.local_idle_timeout_ms", "own-check"),
    ),
    "connect expose": Scenario(
        command="connect expose",
        target="-ingress-gateway ingress -service api -port 8090",
        samples={
            "-protocol": Sample("-protocol http", '"Protocol": "http"'),
            "-host": Sample("-host a.test", "a.test", "-host b.test", "b.test", "-host="),
        },
        read="mesh config read -kind ingress-gateway -name ingress | grep -v Index; mesh intention get ingress api",
        edit=_edited(
            "mesh config read -kind ingress-gateway -name ingress",
            "it['Listeners'][0]['Services'][0]['MaxConnections'] = 4321",
            "mesh config write edited.json && mesh intention create -replace -deny ingress api",
        ),
        edits=("4321", "deny"),
        dropped_edits=("MaxConnections",),
    ),
    "secret": Scenario(
        command="create secret tls",
        target="own -n shop -cert one.crt -key one.key",
        samples={"-cacert": Sample("-cacert ca.crt", f"ca{_CA}", "-cacert two.crt", f"ca{_TWO}", "-cacert=")},
        read="mesh get -n shop secret own -o yaml",
    ),
    "person": Scenario(
        command="user add",
        target="ann -gateway gateway.test",
        samples={
            "-calls": Sample("-calls api", '"api"', "-calls db", '"db"', keeps_first=True),
            "-via": Sample("-via host1", "users-gateway"),
            "-ttl": Sample("-ttl 1h", " -ttl 3600s", "-ttl 4000h", " -ttl 14400000s", "-ttl="),
            "-invitation-ttl": Sample("-invitation-ttl 1m", "-ttl 60s", "-invitation-ttl 2m", "-ttl 120s", "-invitation-ttl="),
        },
        inert=("-dry-run",),
        read=f"{_api('connect/intentions?filter=SourceName+contains+ann')}; mesh service list | grep -o users-gateway",
    ),
    "job on GitHub": Scenario(
        command="user add",
        target="deploy -gateway gateway.test -github 42",
        samples={
            "-calls": Sample("-calls api", '"api"'),
            "-issuer": Sample("-issuer https://127.0.0.1:14001", "127.0.0.1:14001"),
            "-ttl": Sample("-ttl 10m", '"10m0s"', "-ttl 20m", '"20m0s"', "-ttl="),
            "-branch": Sample("-branch stable", "heads/stable", "-branch next", "heads/next", "-branch="),
            "-tag": Sample("-tag 'v*'", "tags/v", "-tag 'r*'", "tags/r", "-tag= -branch last"),
            "-claim": Sample("-claim environment=prod", "prod", "-claim actor=ann", "value.actor", "-claim actor=", keeps_first=True),
        },
        other_modes=("-gitlab",),
        read=f"{_api('acl/auth-method/ci-deploy')}; {_api('acl/binding-rules')}; {_api('connect/intentions?filter=SourceName+contains+deploy')}",
        edit=_edited(
            _api("acl/auth-method/ci-deploy"),
            "it['DisplayName'] = 'Deployments'; it['Config']['BoundIssuer'] = 'own'; it['Config']['ClaimMappings']['sha'] = 'commit'",
            f"{_api('acl/auth-method/ci-deploy')} -X PUT -d @edited.json",
        ),
        edits=("Deployments", "BoundIssuer", '"commit"'),
        dropped_edits=("DisplayName", "Config.BoundIssuer"),
    ),
    "scheduled check": Scenario(
        command="check",
        target="-schedule",
        prepare="touch /srv/received && systemd-run python3 /opt/sources/tests/packages/receiver.py && sleep 2",
        samples={
            "-notify-url": Sample("-notify-url http://127.0.0.1:7000/a", "7000/a", "-notify-url http://127.0.0.1:7000/b", "7000/b", "-notify-url="),
            "-ping-url": Sample("-ping-url http://127.0.0.1:7000/c", "7000/c", "-ping-url http://127.0.0.1:7000/d", "7000/d"),
            "-strict": Sample("-strict", 'strict":true', removed="-strict=false"),
            "-accept": Sample("-accept sandbox", "sandbox", "-accept clock", "clock", "-accept="),
        },
        inert=("-format json", "-data-dir /var/lib/mesh"),
        other_modes=("-host", "-unschedule", "-notify"),
        read=f"cat {SETTINGS_FILE}",
        reset_with="-notify-command true",
    ),
    "scheduled check with a command": Scenario(
        command="check",
        target="-schedule",
        samples={
            "-notify-command": Sample("-notify-command 'cat >a'", "cat >a", "-notify-command 'cat >b'", "cat >b"),
            "-strict": Sample("-strict", 'strict":true', removed="-strict=false"),
        },
        read=f"cat {SETTINGS_FILE}",
        reset_with="-notify-command true",
    ),
    "canary": Scenario(
        command="canary",
        target="web -from v1 -to v2 -steps 0",
        prepare=_applied({"Kind": "service-resolver", "Name": "web", "Subsets": {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}}),
        samples={},
        inert=("-interval 1s", "-max-error-rate 2", "-max-client-error-increase 2", "-max-p99 1s", "-min-requests 2", "-n default", "-format json"),
        read="mesh get canary web -o yaml",
        edit=_edited_resource("canary web", "it['metadata']['labels'] = {'team': 'shop'}")
        + " && mesh canary web -from v1 -to v2 -steps 0",  # which lays the manifest out again
        edits=('"team": "shop"',),
    ),
    "compose": Scenario(
        command="compose add",
        target="-f compose.yaml -p shop",
        prepare="""systemctl start docker && echo A=1 >a.env && echo A=2 >b.env
echo 'services: {shop: {image: busybox, labels: {mesh.port: "80"}}}' >compose.yaml""",
        samples={
            "-env-file": Sample("-env-file a.env", "a.env", "-env-file b.env", "b.env", "-env-file="),
            "-override": Sample("-override", "runtime: mesh"),
        },
        inert=("-dry-run",),
        read=f"cat compose*.y*ml; grep -o '\"env_files[^]]*' {PROJECTS}/shop.json; true",
        edit="sed -i '1i x-own: true' compose.mesh.yaml",
        edits=("x-own",),
    ),
}  # fmt: skip

OTHER_COMMANDS = {
    "They store nothing": """analyze, catalog *, config list, config read, connect ca get-config, connect proxy, context show,
        debug, demo, diff, egress, event, exec, explain, forward, get, help, info, intention check, intention dry-run,
        intention get, intention list, intention match, keygen, members, monitor, proxy-config *, proxy-status, reload, rtt,
        run, service list, service run, services exported-services, services imported-services, simulate, status, tap,
        traffic, ui, user list, validate, version, watch, workers, workloads run""",
    "They follow Consul's contract": """acl *, agent, config write, connect ca set-config, connect envoy, intention create,
        keyring, kv *, lock, login, maint, operator *, peering *, services export, services register, snapshot *""",
    "They write what a file or another system has": "apply, k8s *, migrate *",
    "They only create objects, or set the values that they name": """admission *, connect ca csr, connect ca import,
        connect ca outage-tolerance, context set, defaults, init, intention learn, intention suggest, join, join-token *,
        metrics *, replication *, secure, service grant, service token, tls *, upgrade check, workloads close-ports,
        workloads enable""",
    "They remove": """compose remove, config delete, connect ca retire, connections, context clear, delete, force-leave,
        intention delete, leave, logout, service remove, service revoke, services deregister, user remove,
        workloads catch-up, workloads disable, workloads leave""",
    "They are other names": "connect redirect-traffic",
}
