"""A real container and a real unit, on a package that runs this checkout. Every change runs this file."""

import pytest

from tests.packages.machines import SMOKE_ROOT
from tests.packages.workload_hosts import IMAGE, workload_hosts, write_unit

pytestmark = [
    pytest.mark.smoke,
    pytest.mark.skipif(not SMOKE_ROOT.exists(), reason="needs root and a Debian root: run `.ci/run workloads-smoke`"),
]

FROM_WEB = "docker exec web timeout 60 wget -qO- http://api:9000"
FROM_API = "mesh service run api timeout 60 busybox wget -qO- http://web:8000"


def test_a_container_and_a_unit_call_each_other_only_while_intentions_allow_it():
    with workload_hosts("host1", root=SMOKE_ROOT) as (host,):
        host.require(f"echo nameserver 127.0.0.1 >/etc/resolv.conf && {IMAGE} && mesh workloads enable")
        host.require("for name in web api; do mkdir /srv/$name && echo $name >/srv/$name/index.html; done")
        write_unit(host, "api", "ExecStart=busybox httpd -f -p 9000 -h /srv/api")
        host.require("mesh service add api -port 9000 -unit api -callers web && systemctl start api")
        labels = "-l mesh.service=web -l mesh.port=8000 -l mesh.allow=api"
        options = f"--name web --runtime mesh {labels} --stop-signal KILL -v /srv/web:/srv"
        host.require(f"docker run -d {options} busybox httpd -f -p 8000 -h /srv")
        assert (host.eventually(FROM_WEB), host.eventually(FROM_API)) == ("api", "web")
        assert "refused" in host.run("timeout 60 busybox wget -qO- 127.0.0.1:9000")[1]

        host.require("systemctl restart api && docker restart web")
        assert (host.eventually(FROM_WEB), host.eventually(FROM_API)) == ("api", "web")

        host.require("mesh intention create -replace -deny -wait 2m -strict-wait web api")
        assert host.run(FROM_WEB)[0] != 0
        assert host.require(FROM_API) == "web"
