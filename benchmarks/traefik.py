"""Traefik's configuration as a gateway: HTTPS in, mTLS out, with an access log, metrics and a retry."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from benchmarks.envoy import REPOSITORY
from benchmarks.service import start_service


def find_traefik() -> str:
    """Return the Traefik binary. Exit with status 2 if there is none."""
    for candidate in (
        os.environ.get("TRAEFIK_BIN"),
        str(REPOSITORY / ".tools/traefik/bin/traefik"),
        shutil.which("traefik"),
    ):
        if candidate and os.access(candidate, os.X_OK):
            return candidate
    print("Traefik was not found: `make bench` installs it; or set TRAEFIK_BIN", file=sys.stderr)
    raise SystemExit(2)


def start(folder: Path, *, bind: str, server: str, server_id: str, threads: int) -> subprocess.Popen[bytes]:
    """Start Traefik. `folder` has ca.crt, and the certificates public.crt and edge.crt with their keys."""
    transport = {
        "rootCAs": [f"{folder}/ca.crt"],
        "certificates": [{"certFile": f"{folder}/edge.crt", "keyFile": f"{folder}/edge.key"}],
        # The certificate has no DNS name. With `peerCertURI`, Traefik still verifies its chain and its SPIFFE ID.
        "insecureSkipVerify": True,
        "peerCertURI": server_id,
        "disableHTTP2": True,  # the other gateways use HTTP/1.1 too
        "maxIdleConnsPerHost": 1024,
    }
    public = {"certFile": f"{folder}/public.crt", "keyFile": f"{folder}/public.key"}
    routes = {
        "http": {
            "routers": {"api": {"rule": "PathPrefix(`/`)", "service": "api", "middlewares": ["retry"], "tls": {}}},
            "middlewares": {"retry": {"retry": {"attempts": 2}}},
            "services": {
                "api": {"loadBalancer": {"servers": [{"url": f"https://{server}"}], "serversTransport": "mesh"}}
            },
            "serversTransports": {"mesh": transport},
        },
        "tls": {"stores": {"default": {"defaultCertificate": public}}},
    }
    settings = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": bind}},
        "providers": {"file": {"filename": f"{folder}/traefik-routes.yaml"}},
        "accessLog": {"filePath": f"{folder}/traefik-access.log", "format": "json", "bufferingSize": 100},
        "metrics": {"prometheus": {"entryPoint": "web", "manualRouting": True}},  # counts, and opens no further port
    }
    (folder / "traefik-routes.yaml").write_text(json.dumps(routes))
    (folder / "traefik.yaml").write_text(json.dumps(settings))
    with (folder / "traefik.log").open("wb") as log:
        command = [find_traefik(), f"--configFile={folder}/traefik.yaml"]
        return start_service(command, stdout=log, stderr=log, env={**os.environ, "GOMAXPROCS": str(threads)})
