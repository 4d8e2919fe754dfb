"""The renewal of the controller's generated certificate, and the copies of its CA for webhooks and pods."""

import base64
import logging
import time
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final

import msgspec
import trio

from agent.kubernetes.client import ApiError, KubeClient
from agent.kubernetes.informer import Informer, Pending
from agent.kubernetes.installation.stored import CHECKED_KEY, Secret, encoded, write_config_map
from agent.system.logs.repeats import RepeatedLog
from mesh.ca.agents import new_key
from mesh.errors import ConfigError, MeshError
from mesh.kubernetes.controller_certificate import renewed
from mesh.kubernetes.controller_config import InstallationConfig
from mesh.kubernetes.installation import CA_KEY, RECORD
from mesh.kubernetes.kinds import CONFIG_MAP, SECRET, Json, Key, Kind
from mesh.kubernetes.objects import ConfigMap, Object, Part
from mesh.kubernetes.resources.apply_analysis import WEBHOOK_NAME, analysis_path

AUDIT_S: Final = 60.0
RETRY_S: Final = 2.0
_GROUP: Final = "admissionregistration.k8s.io"
_VALIDATOR: Final = "mesh-validator"
_WEBHOOKS: Final = {
    "mesh-injector": Kind(_GROUP, "v1", "MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
    _VALIDATOR: Kind(_GROUP, "v1", "ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
}

_LOG = logging.getLogger("mesh.kubernetes")


class _ServiceReference(Part, frozen=True, kw_only=True):
    path: str = ""


class _ClientConfig(Part, frozen=True, kw_only=True):
    ca_bundle: bytes = b""
    service: _ServiceReference | None = None


class _Webhook(Part, frozen=True, kw_only=True):
    name: str
    client_config: _ClientConfig


class _Configuration(Object, frozen=True, kw_only=True):
    webhooks: tuple[_Webhook, ...] = ()


def certificate_data(namespace: str, data: dict[str, str]) -> dict[str, str]:
    """Return the data that the generated Secret should have now, if it has `data`."""
    return renewed(data, f"mesh-controller.{namespace}.svc", time.time(), new_key)


async def keep_trust(kube: KubeClient, namespace: str, config: InstallationConfig) -> None:
    """Keep the certificate and the copies of its CA current until cancelled."""
    due, repeats = Pending[None](), RepeatedLog(_LOG)
    watched = [(kind, Key("", name)) for name, kind in _WEBHOOKS.items()]
    watched += [(SECRET, Key(namespace, config.tls_secret)), (CONFIG_MAP, Key(namespace, RECORD))]
    async with trio.open_nursery() as nursery:
        with ExitStack() as listeners:
            for kind, key in watched if config.tls_secret else ():
                selectors = {"fieldSelector": f"metadata.name={key.name}"}
                informer = Informer(kube, kind, Object, selectors, only_names=True, namespace=key.namespace)
                listeners.enter_context(informer.listening(lambda _before, _after: due.add(None)))
                nursery.start_soon(informer.run)
            while True:
                wait_s = AUDIT_S
                try:
                    await _reconcile(kube, namespace, config)
                except (MeshError, msgspec.DecodeError) as error:
                    wait_s = RETRY_S
                    if not (isinstance(error, ApiError) and error.status == 409):
                        repeats.warning("failed", "cannot keep the controller's certificate and CA current: %s", error)
                with trio.move_on_after(wait_s):
                    await due.take()


async def _reconcile(kube: KubeClient, namespace: str, config: InstallationConfig) -> None:
    key = Key(namespace, RECORD)
    if await kube.get(CONFIG_MAP, key, ConfigMap) is None:  # no new node agent can start without it
        await write_config_map(kube, key, None, {CHECKED_KEY: ""})
    if config.tls_secret:
        key = Key(namespace, config.tls_secret)
        if (secret := await kube.get(SECRET, key, Secret)) is None:
            raise ConfigError(f"the Secret {key} does not exist; restore it")
        await publish(kube, secret, config, (namespace, *config.ca_namespaces))


async def publish(kube: KubeClient, secret: Secret, config: InstallationConfig, namespaces: tuple[str, ...]) -> None:
    """Renew a generated certificate if that is due, and copy the CA to the webhooks and to these namespaces."""
    data = secret.texts
    if config.generates_certificate and (wanted := certificate_data(secret.key.namespace, data)) != data:
        metadata = {"resourceVersion": secret.metadata.resource_version}
        await kube.patch(SECRET, secret.key, {"metadata": metadata, "data": dict.fromkeys(data) | encoded(wanted)})
        _LOG.info("renewed the controller's certificate in the Secret %s", secret.key)
        data = wanted
    if not data.get(CA_KEY):
        raise ConfigError(f"the Secret {secret.key} has no {CA_KEY}; add it, or set the chart's value controller.ca")
    await _inject_ca(kube, data[CA_KEY])
    await _set_analysis_path(kube, analysis_path(data.get("tls.key", "").encode()))
    for key in (Key(namespace, RECORD) for namespace in namespaces):
        await write_config_map(kube, key, await kube.get(CONFIG_MAP, key, ConfigMap), {CA_KEY: data[CA_KEY]})


async def _inject_ca(kube: KubeClient, ca_pem: str) -> None:
    """Set the CA bundle of the chart's webhooks, unless cert-manager does."""
    for name, kind in _WEBHOOKS.items():
        found = await kube.get(kind, Key("", name), _Configuration)
        if found is None or any(one.startswith("cert-manager.io/inject-") for one in found.metadata.annotations):
            continue
        if any(one.client_config.ca_bundle != ca_pem.encode() for one in found.webhooks):
            bundle = {"caBundle": base64.b64encode(ca_pem.encode()).decode()}
            await _patch_clients(kube, found, {one.name: bundle for one in found.webhooks})


async def _set_analysis_path(kube: KubeClient, path: str) -> None:
    """Give the webhook for the analysis its secret path. The chart renders none, so an upgrade keeps it."""
    found = await kube.get(_WEBHOOKS[_VALIDATOR], Key("", _VALIDATOR), _Configuration)
    services = (
        (webhook.client_config.service for webhook in found.webhooks if webhook.name == WEBHOOK_NAME) if found else ()
    )
    if found and any(service and service.path != path for service in services):
        await _patch_clients(kube, found, {WEBHOOK_NAME: {"service": {"path": path}}})


async def _patch_clients(kube: KubeClient, found: _Configuration, by_webhook: Mapping[str, Json]) -> None:
    body = {
        "metadata": {"resourceVersion": found.metadata.resource_version},
        "webhooks": [{"name": name, "clientConfig": fields} for name, fields in by_webhook.items()],
    }
    # A server-side apply would also own each webhook, which the chart could then no longer remove.
    await kube.request("PATCH", _WEBHOOKS[found.key.name].path(*found.key), None, body, "strategic-merge-patch+json")
