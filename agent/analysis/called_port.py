"""The port that an explained request goes to, and the listener that the caller's sidecar has for it."""

from collections.abc import Iterable

from msgspec.structs import replace

from mesh.model.catalog import Upstream
from mesh.model.check import ServiceHealth
from mesh.model.destinations import implied_upstream, upstream_label
from mesh.names import fold
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs, UpstreamRender
from mesh.traffic.ports import Port


class CalledPort:
    """One port of the service `label`. `wanted` is its name or number, or empty if the caller's upstreams decide."""

    def __init__(
        self, label: str, wanted: str, callers: Iterable[ServiceHealth], facts: UpstreamInputs, here: CallerContext
    ) -> None:
        assert facts.chain is not None
        self._label, self._chain, self._inputs, self._here = label, facts.chain, facts, here
        upstream = self._upstream(wanted, callers)
        self.render = render = self._render(upstream)
        self.port = render.declared_port()
        self.exists = not render.ports.lacks(self.port)
        self.other_names = tuple(name for name in render.ports.own.names if name != self.port.name)
        self.protocol = render.protocol(self.port, is_declared=True)
        self.listener = render.listener("", upstream.local_bind_port)

    def _upstream(self, wanted: str, callers: Iterable[ServiceHealth]) -> Upstream:
        """Return the caller's upstream for the port, which may have settings of its own, or else a plain one."""
        upstreams = (one for row in callers if row.service.proxy for one in row.service.proxy.upstreams)
        declared = [one for one in upstreams if self.is_destination_of(one)]
        plain = implied_upstream(self._label)
        if not wanted:
            return min(declared, key=lambda one: not self._port_of(one).is_default, default=plain)
        if wanted.isdecimal() and wanted not in self._render(plain).ports.own.names:
            plain = replace(plain, config={"service_port": int(wanted)})
        else:
            plain = replace(plain, destination_port=wanted)
        return next((one for one in declared if self._port_of(one) == self._port_of(plain)), plain)

    def _port_of(self, upstream: Upstream) -> Port:
        return self._render(upstream).declared_port()

    def _render(self, upstream: Upstream) -> UpstreamRender:
        return UpstreamRender(upstream, self._inputs, self._chain, self._here, [])

    def is_destination_of(self, upstream: Upstream) -> bool:
        """Return True if an upstream leads to this service, in its cluster."""
        return fold(upstream_label(upstream, self._here.datacenter)) == fold(self._label)

    def is_called_by(self, upstream: Upstream) -> bool:
        """Return True if an upstream for this service leads to this port."""
        return _identity(self._port_of(upstream)) == _identity(self.port)


def _identity(port: Port) -> object:
    return port.name or port.is_implicit or port.numbers
