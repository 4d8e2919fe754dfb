"""The metrics that show when certificates expire."""

from collections.abc import Callable, Iterator

from agent.common.telemetry.metrics import Metrics, Reading

Validity = tuple[float, float]  # the Unix times at which a certificate becomes valid and expires
Certificates = dict[tuple[str, str], Validity]  # by kind and name


def add_chain(found: Certificates, kind: str, name: str, validities: tuple[Validity, ...]) -> None:
    """Add a chain, which fails when its first certificate or any intermediate expires."""
    former = (found[kind, name],) if (kind, name) in found else ()
    if validities:
        found[kind, name] = min((*former, *validities), key=lambda one: one[1])


def add_bundle(found: Certificates, kind: str, name: str, validities: tuple[Validity, ...]) -> None:
    """Add a CA bundle by its last certificate to expire, since bundles keep old CAs beside their successors."""
    if validities:
        add_chain(found, kind, name, (max(validities, key=lambda one: one[1]),))


def export_certificates(metrics: Metrics, read: Callable[[], Certificates], unix_time_s: Callable[[], float]) -> None:
    """Register the gauges for the certificates that `read` returns."""

    def expiries() -> Iterator[Reading]:
        now_s = unix_time_s()
        for (kind, name), (_, end_s) in read().items():
            yield {"kind": kind, "name": name}, round(end_s - now_s)

    def lifetimes() -> Iterator[Reading]:
        for (kind, name), (start_s, end_s) in read().items():
            yield {"kind": kind, "name": name}, round(end_s - start_s)

    metrics.labelled_gauge("mesh.certificate.expiry_seconds", expiries)
    metrics.labelled_gauge("mesh.certificate.lifetime_seconds", lifetimes)
