"""The applications and their calls. Each exists twice: in the mesh as `shop-NAME`, and outside it as `plain-NAME`."""

import json

import msgspec

SIDES = MESH, PLAIN = "shop", "plain"
HOSTS = SERVER, CLIENT, OTHER_CLIENT = "host1", "host2", "host3"
SITE = "shop.example"
FILES = "/opt/sources/tests/packages"
_GUNICORN = f"gunicorn --threads 8 --chdir {FILES}/twin app:serve"


class App(msgspec.Struct, frozen=True, kw_only=True):
    """A service with one instance: a container with this Compose definition, or else a unit that runs app.py."""

    host: str
    port: int
    protocol: str = "http"
    container: dict | None = None

    def host_port(self, side: str) -> int:
        """Return the port of a unit, or the published port of a container outside the mesh."""
        return self.port + 10000 * (side == PLAIN)

    def probe_port(self, side: str) -> int:
        """Return a unit's second port, which Mesh leaves open."""
        return self.host_port(side) + 100


APPS = {
    "db": App(
        host=SERVER,
        port=3306,
        protocol="mysql",
        container={
            "command": f"{FILES}/stacks/mariadb.sh",
            "environment": {"MARIADB_DATABASE": "${COMPOSE_PROJECT_NAME}_db", "MARIADB_ROOT_PASSWORD": "change-me"},
            "volumes": ["data:/var/lib/mysql"],
            "labels": {"mesh.port": "3306", "mesh.allow": "shop-web"},
        },
    ),
    "web": App(
        host=CLIENT,
        port=80,
        container={
            "command": f"{_GUNICORN} --bind :80",
            "environment": {"NAME": "${COMPOSE_PROJECT_NAME}-web"},
            "labels": {"mesh.port": "80", "mesh.upstreams": "db=shop-db"},
            "extra_hosts": ["host.docker.internal:host-gateway"],
        },
    ),
    "cache": App(
        host=CLIENT,
        port=6379,
        protocol="redis",
        container={
            "command": "redis-server --protected-mode no --dbfilename ${COMPOSE_PROJECT_NAME}-cache",
            "expose": [6379],
        },
    ),
    "api": App(host=CLIENT, port=9000),
    "stock": App(host=OTHER_CLIENT, port=9001),
}
# Units that a test adds to the mesh in order to revoke them. Both call `api`.
REVOKED_APPS = {"batch": App(host=CLIENT, port=9002), "report": App(host=OTHER_CLIENT, port=9003)}
ALL_APPS = APPS | REVOKED_APPS

Route = tuple[str, str]  # the caller and the callee
BROWSER = "browser"  # a caller on the site's host
ALLOWED = ((BROWSER, "web"), ("web", "cache"), ("web", "api"), ("web", "db"), ("web", "stock"), ("stock", "api"))
DENIED = (("api", "cache"), ("stock", "web"))


def hosts_of(route: Route) -> set[str]:
    return {ALL_APPS[name].host for name in route if name != BROWSER}


def apps_on(host: str) -> list[str]:
    return [name for name, app in APPS.items() if app.host == host]


def compose_file(side: str, host: str, apps: dict[str, App] = APPS) -> str:
    """Return a host's part of the project. Its containers mount the host's programs, so the image is small."""
    services = {}
    for name, app in apps.items():
        if app.host == host and app.container:
            services[name] = app.container | {
                "image": "programs",
                "restart": "always",
                "volumes": ["/usr:/usr:ro", f"{FILES}:{FILES}:ro", *app.container.get("volumes", ())],
            }
            if side == PLAIN:
                services[name] |= {"labels": {}, "ports": [f"{app.host_port(side)}:{app.port}"]}
    return json.dumps({"name": side, "services": services, "volumes": {"data": {}}})


def unit_settings(side: str, name: str) -> str:
    app = ALL_APPS[name]
    command = f"{_GUNICORN} --bind :{app.host_port(side)} --bind 127.0.0.1:{app.probe_port(side)}"
    return f"ExecStart={command}\nEnvironment=NAME={side}-{name}\nUser=www-data\nRestart=on-failure"
